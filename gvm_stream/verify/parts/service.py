"""A verifier process that answers many calls at once. Each connection is one call, and closing it cancels the call.

If a call blocks the event loop beyond its time limit, the process ends itself.
"""

from __future__ import annotations

import asyncio
import faulthandler
import os
import socket
import threading
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial

import anyio
import msgspec

from gvm_stream.config import VerifierSection
from gvm_stream.config.verifier import FUNCTION, named_keys
from gvm_stream.dependencies.unmatched import hide_unmatched
from gvm_stream.errors import ConfigError
from gvm_stream.verify.frames import HEADER, content_length, frame, frame_without_secrets
from gvm_stream.verify.gold_answers import require_settings
from gvm_stream.verify.parts.messages import Greeting, PartCall, PartResult, Service, time_limit
from gvm_stream.verify.python_and_http import HttpVerifier, awaited_function
from gvm_stream.verify.verdict import TIMEOUT, VerifyItem, failed

Handler = Callable[[Sequence[VerifyItem]], Awaitable[PartResult]]
STACK_BYTES = 2 << 20
"""Stack size of a thread, which counts towards the limit of memory."""


def serve(settings: VerifierSection, service: Service, pool: socket.socket, loaded: Callable[[], None]) -> None:
    """Load the parts, call `loaded`, greet the pool, and answer calls until the process is killed."""
    try:
        handlers = {part: _handler(settings, part) for part in service.parts}
    except Exception as error:  # an import may raise anything
        problem = str(error) if isinstance(error, ConfigError) else f"{service.parts[0]} cannot be loaded: {error!r}"
        pool.sendall(frame(Greeting(os.getpid(), problem=problem)))
        return
    loaded()

    async def listen() -> None:
        threading.stack_size(STACK_BYTES)
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(settings.concurrency))
        calls = Calls(settings, handlers)
        server = await asyncio.start_unix_server(calls.answer, service.address, backlog=socket.SOMAXCONN)
        pool.sendall(frame(Greeting(os.getpid())))
        await server.serve_forever()

    asyncio.run(listen())


def _handler(settings: VerifierSection, part: str) -> Handler:
    require_settings(settings, "python" if part.startswith(FUNCTION) else part)
    if part == "judge":
        from gvm_stream.verify.parts.judge import Judge

        return Judge(settings.judge, settings.concurrency)
    if part == "reward_model":
        hide_unmatched()
        from gvm_stream.verify.parts.reward_models import RewardModels

        return RewardModels(settings.reward_model)
    return HttpVerifier(settings) if part == "http" else partial(awaited_function, settings, part)


class Calls:
    def __init__(self, settings: VerifierSection, handlers: dict[str, Handler]) -> None:
        self._settings, self._handlers, self._first = settings, handlers, True
        self._limits: list[float] = []
        """Time limits of the running calls of functions."""

    async def answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async def reply(call: PartCall) -> None:
            writer.write(frame_without_secrets(await self._result(call), *named_keys(self._settings)))

        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            content = await reader.readexactly(content_length(await reader.readexactly(HEADER)))
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(reply, msgspec.msgpack.decode(content, type=PartCall))
                with suppress(ConnectionError):
                    await reader.read()
                tasks.cancel_scope.cancel()

    async def _result(self, call: PartCall) -> PartResult:
        try:
            return await (
                self._limited(call) if call.part.startswith(FUNCTION) else self._handlers[call.part](call.items)
            )
        except Exception as error:  # a model or a client may raise anything; no response is wrong for it
            return PartResult([failed(call.part, error)] * len(call.items))

    async def _limited(self, call: PartCall) -> PartResult:
        self._limits.append(limit := time_limit(self._settings, call, first=self._first))
        self._watch()
        try:
            async with asyncio.timeout(limit):
                return await self._handlers[call.part](call.items)
        except TimeoutError:
            return PartResult([TIMEOUT] * len(call.items))
        finally:
            self._first = False
            self._limits.remove(limit)
            self._watch()

    def _watch(self) -> None:
        if self._limits:
            faulthandler.dump_traceback_later(max(self._limits) + 1, exit=True)
        else:
            faulthandler.cancel_dump_traceback_later()
