"""Hooks for the HTTP client inside OpenAI's, which httpx calls after each redirect too."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from importlib import import_module
from typing import Any

from openai import DefaultAsyncHttpxClient

from gvm_stream.common.http_replies import UnreadableReply, receive_body
from gvm_stream.config.judges import is_openai

httpx: Any = import_module(DefaultAsyncHttpxClient.__mro__[1].__module__.partition(".")[0])
"""The HTTP library of the installed `openai`: httpx or httpx2."""
UNREADABLE = "gvm_stream_unreadable"
"""Extension of a response that says why its body is missing."""

Hook = Callable[[Any], Awaitable[None]]


def without_openai_headers(url: str, key: str) -> Hook:
    """Return a request hook that keeps the headers from the variables OPENAI_* away from other hosts than OpenAI's.
    `url` and `key` are those of the client."""

    async def hook(request: Any) -> None:  # noqa: ANN401
        if is_openai(str(request.url)):
            return
        lines = os.environ.get("OPENAI_CUSTOM_HEADERS", "").splitlines()
        custom = [line.partition(":")[0].strip().lower() for line in lines]
        for name in ("openai-organization", "openai-project", *custom):
            request.headers.pop(name, None)
        if "authorization" in custom and str(request.url).startswith(f"{url.rstrip('/')}/"):
            request.headers["authorization"] = f"Bearer {key}"

    return hook


def limited_replies(max_bytes: int) -> Hook:
    """Return a response hook that reads the body in the place of the client, which has no limit."""

    async def hook(response: Any) -> None:  # noqa: ANN401
        body = b""
        try:
            body = await receive_body(response, max_bytes)
        except UnreadableReply as error:
            response.extensions[UNREADABLE] = str(error)
        await response.stream.aclose()
        response.headers.pop("content-encoding", None)
        response.stream = httpx.ByteStream(body)

    return hook
