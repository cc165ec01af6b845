"""Ends a turn at a stop string, which engines do not know.

The turn is generated in pieces of growing length, and cut after the token that completes the string. What remains has
the distribution of a turn that had stopped there.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

from msgspec.structs import replace

from gvm_stream.config import Config
from gvm_stream.models.tokens import load_tokenizer
from gvm_stream.producers.engines.base import Completion

FIRST_PIECE = 32
"""Number of tokens after which a turn is first searched. Each later piece doubles the turn."""


class StopStrings:
    def __init__(self, config: Config) -> None:
        self._tokenizer = load_tokenizer(config.model.source)

    def find(self, tokens: list[int], stops: Sequence[str]) -> tuple[int, list[int]] | None:
        """Return the number of tokens that complete the first stop string, and tokens for the text before it."""

        def text(length: int) -> str:
            return str(self._tokenizer.decode(tokens[:length], clean_up_tokenization_spaces=False))

        def stopped(length: int) -> bool:
            return any(map(text(length).__contains__, stops))

        if not stopped(len(tokens)):
            return None
        length = bisect_left(range(len(tokens)), True, key=stopped)
        before = min((text(length).partition(stop)[0] for stop in stops), key=len)
        if (whole := next((n for n in range(length, -1, -1) if before.startswith(text(n))), 0)) and text(
            whole
        ) == before:
            return length, tokens[:whole]
        return length, list(self._tokenizer.encode(before, add_special_tokens=False))


def first_tokens(completion: Completion, length: int) -> Completion:
    """Return a completion as if it had stopped after `length` tokens."""
    return replace(
        completion,
        tokens=completion.tokens[:length],
        logprobs=completion.logprobs[:length],
        spans=tuple((version, start, min(stop, length)) for version, start, stop in completion.spans if start < length),
        kept=completion.kept and completion.kept[:length],
        finish="stop",
    )
