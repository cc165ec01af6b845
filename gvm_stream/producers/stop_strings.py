"""Finds stop strings in sampled tokens, since engines know no text.

The turn of an agent is generated in pieces of growing length, and cut after the token that completes the string. What
remains has the distribution of a turn that had stopped there. `engines/stopping.py` cuts plain responses.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from functools import cache
from typing import TYPE_CHECKING

from msgspec.structs import replace

from gvm_stream.config import Config
from gvm_stream.models.tokens import load_tokenizer
from gvm_stream.producers.engines.base import Completion

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

FIRST_PIECE = 32
"""Number of tokens after which a turn is first searched. Each later piece doubles the turn."""


class StopStrings:
    def __init__(self, tokenizer: PreTrainedTokenizerBase) -> None:
        self._tokenizer = tokenizer
        self._characters = cache(lambda token: self._text([token, token]))  # a first token may lose its space

    @classmethod
    def of(cls, config: Config) -> StopStrings:
        return cls(load_tokenizer(config.model.source))

    def end(self, tokens: list[int], stops: Sequence[str]) -> int:
        """Return the number of tokens that complete the first stop string, or 0 if there is none."""
        if not self._contains(tokens, stops):
            return 0
        if not self._contains(tokens[:-1], stops):
            return len(tokens)
        return bisect_left(range(len(tokens)), True, key=lambda length: self._contains(tokens[:length], stops))

    def find(self, tokens: list[int], stops: Sequence[str]) -> tuple[int, list[int]] | None:
        """Return the number of tokens that complete the first stop string, and tokens for the text before it."""
        if not (length := self.end(tokens, stops)):
            return None
        before = until_stop(self._text(tokens[:length]), stops)
        whole = next((n for n in range(length, -1, -1) if before.startswith(self._text(tokens[:n]))), 0)
        if whole and self._text(tokens[:whole]) == before:
            return length, tokens[:whole]
        return length, list(self._tokenizer.encode(before, add_special_tokens=False))

    def completed(self, tokens: list[int], new: int, stops: Sequence[str]) -> bool:
        """Return whether the last `new` tokens complete a stop string. Most calls decode nothing."""
        written = "".join(map(self._characters, tokens[len(tokens) - new :]))
        if written.isascii() and not any(stop[-1] in written for stop in stops):  # else it may be part of a character
            return False
        window = new + max(len(stop.encode()) for stop in stops)
        return self._contains(tokens[-window:], stops) and self._contains(tokens, stops)

    def _contains(self, tokens: list[int], stops: Sequence[str]) -> bool:
        return any(map(self._text(tokens).__contains__, stops))

    def _text(self, tokens: list[int]) -> str:
        return str(self._tokenizer.decode(tokens, clean_up_tokenization_spaces=False))


def until_stop(text: str, stops: Sequence[str], *, include: bool = False) -> str:
    """Return the text before the first stop string or, with `include`, up to its end."""
    return min(("".join(text.partition(stop)[: 1 + include]) for stop in stops), key=len)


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
