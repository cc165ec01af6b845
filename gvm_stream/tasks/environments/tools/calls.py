"""Calls the functions of `environment.tools` in the worker.

As in TRL, plain functions run one at a time in the main thread, where they may use signals and the objects of their
import, and `async` functions share an event loop in another thread.
"""

from __future__ import annotations

import asyncio
import inspect
import json
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from queue import SimpleQueue

from gvm_stream.tasks.environments import messages as m
from gvm_stream.tasks.environments.tools.functions import load_tools, tool_schemas
from gvm_stream.tasks.environments.tools.results import UnsupportedResult, error_text, result_text
from gvm_stream.verify.server_faults import fault_of_error

CHARACTERS_PER_TOKEN = 16
"""Bound by which a result that cannot fit the context is truncated, so that the producer need not tokenise it all."""


class ToolCalls:
    def __init__(self, setup: m.Setup) -> None:
        self._tools, self._limit = load_tools(setup.tools), CHARACTERS_PER_TOKEN * setup.longest
        self._plain: SimpleQueue[tuple[m.ToolCall, Future[object]] | None] = SimpleQueue()
        self.ready = m.Ready(
            schemas=tool_schemas(setup.tools) if setup.describe_tools else [],
            concurrent=tuple(name for name, tool in self._tools.items() if inspect.iscoroutinefunction(tool)),
        )

    def run_beside(self, event_loop: Callable[[], None]) -> None:
        """Call plain functions in this thread for as long as `event_loop` runs in another."""
        with ThreadPoolExecutor(1) as thread:
            running = thread.submit(event_loop)
            running.add_done_callback(lambda _: self._plain.put(None))
            while waiting := self._plain.get():
                call, result = waiting
                if result.set_running_or_notify_cancel():
                    result.set_result(self._start(call))
            running.result()

    async def play(self, call: m.ToolCall) -> m.FromEnvironment:
        if call.name in self.ready.concurrent:
            started = self._start(call)
        else:
            self._plain.put((call, result := Future[object]()))
            started = await asyncio.wrap_future(result)
        if isinstance(started, m.ToolResult | m.EpisodeEnded):
            return started
        assert inspect.isawaitable(started)
        try:
            return self._reply(call, await started)
        except asyncio.CancelledError:
            raise
        except BaseException as error:
            return self._reply(call, error_text(error), error)

    def _start(self, call: m.ToolCall) -> object:
        """Return the reply, or what has to be awaited for it. A decorator may hide that a function is `async`."""
        try:
            result = self._tools[call.name](**json.loads(call.arguments))
            return result if inspect.isawaitable(result) else self._reply(call, result)
        except BaseException as error:  # code that the model has written may even call exit()
            return self._reply(call, error_text(error), error)

    def _reply(self, call: m.ToolCall, result: object, error: BaseException | None = None) -> m.FromEnvironment:
        try:
            text = result_text(call.name, result)
        except UnsupportedResult as unsupported:
            return m.EpisodeEnded(rollout=call.rollout, problem=str(unsupported))
        if len(text) > self._limit:
            text = f"{text[: self._limit]} [truncated]"
        return m.ToolResult(rollout=call.rollout, text=text, failed=error is not None, fault=fault_of_error(error))
