"""The answers rejected most often for each prompt. If a model insists on one, the gold answer may be wrong."""

from __future__ import annotations

import msgspec

from gvm_stream.allocator.types import PromptId

MAX_ANSWERS = 4
"""Number of different answers that are counted for a prompt."""


class RejectedAnswers(msgspec.Struct):
    counts: dict[PromptId, dict[str, tuple[int, int]]] = {}
    """Upper and lower bound of the count of each answer (Space-Saving: Metwally et al., ICDT 2005). One that makes up
    more than 1 / `MAX_ANSWERS` of a prompt's rejected answers is always among them."""

    def observe(self, prompt: PromptId, answer: str) -> None:
        counts = self.counts.setdefault(prompt, {})
        upper, lower = counts.get(answer, (0, 0))
        if not upper and len(counts) == MAX_ANSWERS:
            upper, _ = counts.pop(min(counts, key=counts.__getitem__))
        counts[answer] = upper + 1, lower + 1

    def most_frequent(self, prompt: PromptId) -> tuple[str | None, int]:
        """Return the answer, or None if there is none, and how often it was given at least."""
        counts = [(answer, lower) for answer, (_, lower) in self.counts.get(prompt, {}).items()]
        return max(counts, key=lambda pair: pair[1]) if counts else (None, 0)
