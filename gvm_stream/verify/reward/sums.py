"""The weighted sum of several verdicts."""

from __future__ import annotations

import math
from collections.abc import Iterable

from msgspec.structs import replace

from gvm_stream.verify.reward.result import shortened
from gvm_stream.verify.verdict import Verdict, VerdictScored, VerdictUnscorable


def weighted_sum(summands: Iterable[tuple[str, float, Verdict | None]]) -> Verdict:
    """Return the sum of (name, weight, verdict), which is unscorable if one of them is. A verdict of None does not
    apply: it adds nothing, and its part is NaN."""
    scored: list[tuple[str, float, VerdictScored]] = []
    parts: dict[str, float] = {}
    details: dict[str, float] = {}
    for name, weight, verdict in summands:
        if isinstance(verdict, VerdictUnscorable):
            return replace(verdict, reason=f"{name}: {verdict.reason}")
        parts[name] = verdict.reward if verdict else math.nan
        if verdict:
            scored.append((name, weight, verdict))
            details |= {f"{name}.{key}": value for key, value in verdict.parts.items()}
    if not scored:
        return VerdictUnscorable(
            "all of verifier.functions returned None, so the response cannot be judged", "external"
        )
    return VerdictScored(
        sum(weight * part.reward for _, weight, part in scored),
        next((part.extracted for _, _, part in scored if part.extracted), ""),
        next((part.expected for _, _, part in scored if part.expected), ""),
        "; ".join(f"{name} {weight:g} x {part.reward:g} ({part.rule})" for name, weight, part in scored),
        parts=parts | details,
        skipped=tuple(name for name, value in parts.items() if math.isnan(value)),
        explanation=shortened("; ".join(f"{name}: {one.explanation}" for name, _, one in scored if one.explanation)),
    )
