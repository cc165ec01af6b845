"""The state of the learning rate in checkpoints of 0c76aed3 and 0a835b18, whose target was a share of the entropy."""

from __future__ import annotations

import math
from statistics import fmean, geometric_mean
from typing import Any


def migrated(old: dict[str, Any]) -> dict[str, Any]:
    """Return today's state of `RateControl`. A measured rate continues at its stored peak, which counts as five
    measurements, so that it can only rise slowly."""
    if "measured" in old:
        return old
    peak = _peak(old) if old["setting"] == "auto" and old["bounds"] else 0.0
    measured = {"peak": peak, "fitting": [peak] * 5, "searching": False} if peak else {}
    given = {key: old[key] for key in ("entropies", "unit_rates", "saturated", "warning")}
    given["max_lag"] = (old.get("lag") or [0])[0]
    return {"setting": old["setting"], "measured": measured, "given": given, "mismatch": old["mismatch"]}


def _peak(old: dict[str, Any]) -> float:
    (start, low, high, *_), unit_rates = old["bounds"], old["unit_rates"]
    limit: float = min(old["limit"], old["suspect"] or math.inf, high)
    if not unit_rates:
        return min(limit, float(start * old["growth"]), math.sqrt(low * high) if old.get("rounded") and low else limit)
    root = math.sqrt(min(old["share"], (old.get("lag") or [math.inf])[-1] / fmean(old["entropies"])))
    fitting = geometric_mean(unit_rates) * root
    newest = unit_rates[-1] * root if len(old["entropies"]) < 5 else fitting
    return min(limit, float(max(fitting, low)), float(3 * newest))
