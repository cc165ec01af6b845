"""The tokens of a prompt that the other prompts of its batch do not share."""

from __future__ import annotations

import random
from bisect import bisect
from collections.abc import Iterator, Sequence

from gvm_stream.tasks.data.prompts import Prompt

TOKEN_BYTES = 4


def unshared_tokens(prompts: Sequence[Prompt], batch: int) -> Iterator[int]:
    """Yield for each prompt the number of its tokens behind the longest prefix that it shares with another one. A fixed
    random sample of `batch` prompts stands for the others of its batch."""
    others = sorted({one.tokens for one in random.Random(0).sample(prompts, min(batch, len(prompts)))})
    for prompt in prompts:
        tokens, place = prompt.tokens, bisect(others, prompt.tokens)
        neighbours = [other for other in others[max(place - 2, 0) : place + 1] if other != tokens]
        yield len(tokens) // TOKEN_BYTES - max((_shared(tokens, other) for other in neighbours), default=0)


def _shared(first: bytes, second: bytes) -> int:
    size = min(len(first), len(second))
    different = int.from_bytes(first[:size]) ^ int.from_bytes(second[:size])
    return (size - (different.bit_length() + 7) // 8) // TOKEN_BYTES
