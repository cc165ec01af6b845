"""The kept tokens of a response of T tokens as bytes: the T counts and then all ids, as little-endian int32."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from gvm_stream.sample import KeptTokens
from gvm_stream.stream.protocol.payload import Span, sampled_spans


def encode_kept(kept: KeptTokens | None) -> bytes:
    return np.concatenate([kept.counts, kept.ids], dtype="<i4").tobytes() if kept else b""


def decode_kept(content: bytes | memoryview, length: int) -> KeptTokens:
    numbers = np.frombuffer(content, "<i4")
    return KeptTokens(numbers[length:], numbers[:length])


def kept_problem(content: bytes | memoryview, tokens: bytes | memoryview, spans: Iterable[Span]) -> str:
    """Return why these cannot be the kept tokens of a response, or an empty string."""
    if len(content) % 4 or len(content) < len(tokens):
        return f"{len(content)} bytes of kept tokens, expected a multiple of 4 and at least {len(tokens)}"
    response_ids = np.frombuffer(tokens, "<i4")
    kept = decode_kept(content, response_ids.size)
    if np.frombuffer(content, "<i4").min() < 0 or kept.counts.sum() != kept.ids.size:
        return f"{kept.ids.size} kept tokens, expected {kept.counts.sum()} and no negative id or count"
    matches = np.flatnonzero(kept.ids == np.repeat(response_ids, kept.counts))
    found = np.bincount(np.searchsorted(kept.counts.cumsum(), matches, "right"), minlength=response_ids.size)
    if any((found[start:stop] != 1).any() for _, start, stop in sampled_spans(spans)):
        return "a sampled token is not exactly once among the kept tokens of its position"
    return ""
