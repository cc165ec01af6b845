"""Finds the answer text of a response, and holds the verifiers that compare texts: `exact`, `regex` and `format`."""

from __future__ import annotations

import re

from gvm_stream.config import VerifierSection
from gvm_stream.verify.extraction.response import after_reasoning, answer_part
from gvm_stream.verify.verdict import Verdict, VerdictScored, VerdictUnscorable, VerifyItem

NO_MARKER = VerdictScored(0.0, rule="no answer marker in the response")


class UnreadableGold(ValueError):
    """Raised if a verifier cannot read a gold answer. The message says why."""


def answer_text(response: str, marker: str) -> str | None:
    """Return the answer text of a response without surrounding blanks, or None if the marker is missing.

    Reasoning sections do not count. The answer follows the last `marker`. If no marker is configured, it is what
    `<answer>` tags enclose, or else the whole response.
    """
    visible = after_reasoning(response)
    part = answer_part(visible, marker)
    if part is not None:
        return part.strip()
    return None if marker else visible.strip()


def gold_text(gold: str) -> str:
    """Return a gold answer without surrounding blanks; of a solution that ends with `#### answer`, the answer."""
    _, _, answer = gold.rpartition("####")
    return gold.strip() if "\n" in answer.strip() else answer.strip() or gold.strip()


def exact(settings: VerifierSection, item: VerifyItem) -> Verdict:
    """Return reward 1 if the answer text equals the gold answer, apart from surrounding blanks."""
    gold, answer = gold_text(item.answer), answer_text(item.response, settings.answer_marker)
    if answer is None:
        return NO_MARKER
    equal = answer in (gold, item.answer.strip())
    return VerdictScored(float(equal), answer, gold, "equal texts" if equal else "different texts")


def regex(settings: VerifierSection, item: VerifyItem) -> Verdict:
    """Return reward 1 if the last match of `patterns.answer` in the response equals the gold answer. If the pattern has
    groups, group 1 counts."""
    last = max(re.finditer(settings.patterns.answer, item.response), key=re.Match.start, default=None)
    gold = gold_text(item.answer)
    if last is None:
        return VerdictScored(0.0, expected=gold, rule="patterns.answer matches nothing")
    answer = (last[1] or "" if last.re.groups else last[0]).strip()
    return VerdictScored(float(answer == gold), answer, gold, "last match of patterns.answer")


def response_format(settings: VerifierSection, item: VerifyItem) -> Verdict:
    """Return reward 1 if `patterns.format` matches the whole response, whatever its answer is. In the pattern, `.` also
    matches line ends."""
    matches = re.fullmatch(settings.patterns.format, item.response, re.DOTALL) is not None
    return VerdictScored(float(matches), rule=f"patterns.format {'matches' if matches else 'does not match'}")


def unreadable(reason: object) -> VerdictUnscorable:
    return VerdictUnscorable(f"unreadable gold: {reason}", "unreadable_gold")
