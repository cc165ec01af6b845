"""Reads what a reward function or a service returns: a number, or a mapping with the reward and further figures."""

from __future__ import annotations

import math
import numbers
from collections.abc import Mapping

from gvm_stream.common.credentials import hidden
from gvm_stream.common.reward_signal import MAX_EXPLANATION
from gvm_stream.verify.verdict import Verdict, VerdictScored, VerdictUnscorable

REASONS = ("reason", "reasoning", "explanation")
"""Keys of a result that may hold its reason."""


def read_result(value: object, source: str) -> Verdict:
    """Return the verdict for a result; `source` begins its sentences. Of a tuple the first member counts (verl)."""
    fields: Mapping[object, object] = {}
    if isinstance(value, Mapping):
        key = "score" if "score" in value else "reward"
        if key not in value:
            keys = hidden(str(list(value)))[:100]
            return VerdictUnscorable(f'{source} the keys {keys}, expected "score" or "reward" among them', "external")
        fields, value = {name: field for name, field in value.items() if name != key}, value[key]
    elif isinstance(value, tuple) and value:
        value = value[0]
    reward = finite_number(value)
    if reward is None:
        # The text of other values may differ from call to call, and the reason should not.
        plain = value is None or isinstance(value, numbers.Real | str)
        given = hidden(repr(value))[:60] if plain else f"a value of type {type(value).__name__}"
        advice = "; a function of lists names its parameter completions" * isinstance(value, list)
        return VerdictUnscorable(f"{source} {given}, expected a finite number{advice}", "external")
    answer = fields.get("pred")
    parts = figures({name: field for name, field in fields.items() if name != "pred"})
    reason = next((text for key in REASONS if isinstance(text := fields.get(key), str)), "")
    extracted, rule = "" if answer is None else str(answer), f"{source} {reward:g}"
    return VerdictScored(reward, extracted, rule=rule, parts=parts, explanation=shortened(reason))


def shortened(reason: str) -> str:
    """Return a reason within its limit, and without secrets and lone surrogates, which no message can carry."""
    return reason and hidden(reason)[:MAX_EXPLANATION].encode(errors="replace").decode()


def figures(fields: Mapping[object, object]) -> dict[str, float]:
    return {str(name): number for name, field in fields.items() if (number := finite_number(field)) is not None}


def finite_number(value: object) -> float | None:
    if callable(scalar := getattr(value, "item", None)) and math.prod(getattr(value, "shape", ())) == 1:
        value = scalar()  # of numpy or torch
    return float(value) if isinstance(value, numbers.Real) and math.isfinite(value) else None
