"""Renders an agent's long conversations in its worker. In the producer, that would hold up the engine's loop."""

from __future__ import annotations

import asyncio
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from gvm_stream.tasks.environments.agents.request import read_request
from gvm_stream.tasks.environments.messages import Setup

if TYPE_CHECKING:
    from renderers import Renderer

MIN_BYTES = 4096
"""Size of a request from which it is worth loading a tokenizer in the worker."""
MAX_TOKEN_BYTES = 16
"""Bytes for each token of the context beyond which a request is left for the producer to refuse."""


class WorkerRenderer:
    """Loads the renderer when a conversation first needs it. That takes seconds, for which no request waits."""

    def __init__(self, setup: Setup) -> None:
        self._setup, self._thread = setup, ThreadPoolExecutor(1, "render")
        self._renderer: Future[Renderer] | None = None

    async def tokens(self, body: bytes) -> list[int]:
        """Return the tokens of a whole request with a further question. If there are none, the producer renders what
        it needs, and reports any error."""
        if not MIN_BYTES <= len(body) <= MAX_TOKEN_BYTES * self._setup.longest:
            return []
        with suppress(Exception):  # a template may raise anything
            request: Any = read_request(body)[0]
            roles = [message["role"] for message in request.messages]
            if "assistant" in roles and roles[-1] != "tool" and self.load().done():
                render, tools = self.load().result().render_ids, request.tools or None
                rendered = self._thread.submit(render, request.messages, tools=tools, add_generation_prompt=True)
                return list(await asyncio.wrap_future(rendered))
        return []

    def load(self) -> Future[Renderer]:
        self._renderer = self._renderer or self._thread.submit(self._make)
        return self._renderer

    def _make(self) -> Renderer:
        from gvm_stream.tasks.environments.renderers import make_renderer, renderer_of

        return make_renderer(*renderer_of(self._setup))
