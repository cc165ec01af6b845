"""Encodes conversations turn by turn, so that the instructions and examples that prompts share are encoded once."""

from __future__ import annotations

from collections.abc import Callable
from itertools import chain
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

Encode = Callable[[list[str]], list[list[int]]]
"""Returns the token ids of each of several texts."""


def by_turns(encode: Encode, tokenizer: PreTrainedTokenizerBase, turn_end: int | None) -> Encode:
    """Return a function that gives the same ids as `encode`, which calls `tokenizer` and adds no tokens.

    The library `tokenizers` cuts a text at its added tokens before anything else. Each turn but the first is encoded
    with the token before it, since some tokenizers treat the beginning of a text differently.
    """
    if not (end := _certain_cut(tokenizer, turn_end)):
        return encode
    known: dict[str, list[int]] = {}  # the turns of the last call

    def encode_turns(texts: list[str]) -> list[list[int]]:
        nonlocal known
        cut = [[first, *[end + turn for turn in others]] for first, *others in (text.split(end) for text in texts)]
        turns = dict.fromkeys(chain.from_iterable(cut))
        new = [turn for turn in turns if turn not in known]
        known = {turn: known[turn] for turn in turns if turn in known} | dict(zip(new, encode(new), strict=True))
        return [[*chain.from_iterable(map(known.__getitem__, own))] for own in cut]

    return encode_turns


def _certain_cut(tokenizer: PreTrainedTokenizerBase, token_id: int | None) -> str:
    """Return the text of the token if the tokenizer cuts exactly before it, whatever is around it; else empty."""
    added = tokenizer.added_tokens_decoder
    if token_id is None or token_id not in added or not getattr(tokenizer, "is_fast", False):
        return ""
    token = added[token_id]
    text: str = token.content
    beginnings = tuple(text[:length] for length in range(1, len(text)))
    overlaps = any(text in other.content[1:] or other.content.endswith(beginnings) for other in added.values())
    longer = any(other.content != text and other.content.startswith(text) for other in added.values())
    depends = token.lstrip or token.normalized or any(other.single_word for other in added.values())
    return "" if overlaps or longer or depends or text[0].isspace() else text
