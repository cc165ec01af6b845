"""Reads replies over HTTP within a limit, which also holds for what a compressed reply expands to."""

from __future__ import annotations

import urllib.request
import zlib
from collections.abc import AsyncIterator
from contextlib import aclosing
from http.client import HTTPResponse
from typing import Any

ENCODINGS = {"accept-encoding": "gzip"}
"""The header for requests of httpx and httpx2, whose replies are read here."""
SERVER_BYTES = 32 << 20
"""Largest reply of a vLLM server, apart from its log-probs."""
LOGPROB_BYTES = 512
"""Room for a log-prob in JSON, with its token and the rest of its message."""


class UnreadableReply(Exception):
    """A reply is too large or damaged. The text ends a sentence that begins with "has sent"."""


class _Body:
    """The body of a streamed response of httpx or httpx2. httpx itself expands a piece at once, to any size."""

    def __init__(self, response: Any, max_bytes: int) -> None:  # noqa: ANN401
        compressed = response.headers.get("content-encoding", "").lower() in ("gzip", "deflate")
        self._inflater = zlib.decompressobj(zlib.MAX_WBITS | 32) if compressed else None  # takes either header
        self._max_bytes, self._received, self._expanded = max_bytes, 0, 0

    def decoded(self, piece: bytes) -> bytes:
        self._received += len(piece)
        if self._inflater:
            try:
                piece = self._inflater.decompress(piece, self._max_bytes - self._expanded + 1)
            except zlib.error as error:
                raise UnreadableReply(f"a reply whose compression is damaged: {error}") from error
            self._expanded += len(piece)
        if max(self._received, self._expanded) > self._max_bytes:
            raise too_large(self._max_bytes)
        return piece


def scores_limit(tokens: int, logprobs: int) -> int:
    """Return the limit of a reply of vLLM on this many tokens, each with this number of further log-probs."""
    return SERVER_BYTES + tokens * (logprobs + 1) * LOGPROB_BYTES


def too_large(max_bytes: int) -> UnreadableReply:
    return UnreadableReply(f"a reply of more than {max_bytes >> 20} MiB, the most that is read")


def read_body(response: Any, max_bytes: int) -> bytes:  # noqa: ANN401
    """Return the body of a streamed response of httpx or httpx2, or raise UnreadableReply."""
    return b"".join(map(_Body(response, max_bytes).decoded, response.stream))


async def receive_body(response: Any, max_bytes: int) -> bytes:  # noqa: ANN401
    """Return the same for an asynchronous client."""
    body = _Body(response, max_bytes)
    async with aclosing(aiter(response.stream)) as pieces:
        return b"".join([body.decoded(piece) async for piece in pieces])


async def receive_lines(response: Any, max_bytes: int) -> AsyncIterator[bytes]:  # noqa: ANN401
    """Yield the lines of that body as they are complete."""
    body, unfinished = _Body(response, max_bytes), bytearray()
    async with aclosing(aiter(response.stream)) as pieces:
        async for piece in pieces:
            *ends, rest = body.decoded(piece).split(b"\n")
            for end in ends:
                yield bytes(unfinished + end)
                unfinished.clear()
            unfinished += rest
    yield bytes(unfinished)


class _Redirects(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, request: Any, reply: Any, *others: Any) -> Any:  # noqa: ANN401
        following = super().redirect_request(request, reply, *others)
        reply.close()  # urllib would read all of its body
        return following


def open_url(request: str | urllib.request.Request, timeout_s: float) -> HTTPResponse:
    """Return what `urlopen` does, without reading the bodies of redirects. urllib expands no compressed reply."""
    reply: HTTPResponse = urllib.request.build_opener(_Redirects).open(request, timeout=timeout_s)
    return reply
