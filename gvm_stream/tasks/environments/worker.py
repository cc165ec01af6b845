"""The process that runs the user's agent, tools or environment: `python -m gvm_stream.tasks.environments.worker`.

It runs with asyncio, as their libraries do. Each episode or tool call is a task, which the producer begins and may
cancel. The tokens that are trained on stay in the producer.
"""

from __future__ import annotations

import asyncio
import importlib.metadata
import resource
import signal
import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, ExitStack, suppress
from contextvars import copy_context
from functools import partial
from typing import Any, Protocol

import msgspec

from gvm_stream.common.processes.program import run_program
from gvm_stream.dependencies.installed import install_advice
from gvm_stream.tasks.environments.endpoint import Endpoint
from gvm_stream.tasks.environments.event_loop import INTERRUPT, ROLLOUT, LoopState, WatchedLoop, cancel_blocking_code
from gvm_stream.tasks.environments.failures import describe, failed
from gvm_stream.tasks.environments.link import ProducerLink
from gvm_stream.tasks.environments.messages import (
    Begin,
    EndEpisode,
    EpisodeEnded,
    FromEnvironment,
    ListTasks,
    Ready,
    Setup,
    ToEnvironment,
    ToolCall,
)
from gvm_stream.tasks.environments.task_catalog import Catalog, Source, Unplayable, seeded

OPEN_FILES = 2**16
"""Limit of open files. An episode may hold both ends of a connection, so the usual 1,024 are too few."""
Play = Callable[[Any], Awaitable[FromEnvironment]]
Speaker = Callable[[str], None]
"""Called with the identity of every conversation of a rollout before the model generates in it."""


class Environment(Source, Protocol):
    """An environment of one version of `verifiers`."""

    def serving(self, url: str) -> AbstractAsyncContextManager[None]:
        """Keep what all rollouts share. `url` is the address of the model."""

    async def play(self, task: Any, joins: Speaker) -> EpisodeEnded:  # noqa: ANN401
        """Run a rollout to its end and judge it. The number of the rollout is filled in later."""


def load(setup: Setup) -> Environment:
    """Load the environment with the installed version of `verifiers`. Raise ImportError if there is none."""
    try:
        major, minor = map(int, importlib.metadata.version("verifiers").split(".")[:2])
    except importlib.metadata.PackageNotFoundError as error:
        raise ImportError(f"the package verifiers is not installed for {sys.executable}") from error
    if (major, minor) == (0, 4):
        raise ImportError(f"{sys.executable} has verifiers 0.4; expected 0.5: {install_advice('environments')}")
    if (major, minor) >= (0, 5):
        from gvm_stream.tasks.environments.verifiers_tasksets import TasksetEnvironment

        return TasksetEnvironment(setup)
    from gvm_stream.tasks.environments.verifiers_classic import ClassicEnvironment

    return ClassicEnvironment(setup)


class EnvironmentWorker:
    def __init__(self, link: ProducerLink) -> None:
        self._link = link
        self._rollouts: dict[int, asyncio.Task[None]] = {}
        self._catalog: Catalog | None = None
        self._messages: asyncio.Queue[ToEnvironment | None] = asyncio.Queue()
        self._unplayable = False

    def run(self) -> None:
        """Answer messages until there are no more. Functions are imported before an event loop runs, since their
        modules may start their own."""
        link = self._link
        with ExitStack() as stack:
            try:
                if link.setup.tools:
                    from gvm_stream.tasks.environments.tools.calls import ToolCalls

                    tools = ToolCalls(link.setup)
                    tools.run_beside(lambda: self._in_loop(self._serve(tools.play, tools.ready)))
                    return
                url = stack.enter_context(Endpoint(link).serving())
                if link.setup.agent:
                    from gvm_stream.tasks.environments.agents.player import AgentPlayer

                    self._in_loop(self._serve(AgentPlayer(link, url).play, Ready()))
                else:
                    self._in_loop(self._serve_environment(url))
            except Exception as error:  # the user's code may raise anything
                link.send(Ready(problem=describe(error)))

    def _in_loop(self, serving: Coroutine[Any, Any, None]) -> None:
        with asyncio.Runner(loop_factory=partial(WatchedLoop, LoopState(self._link.setup.loop_state))) as runner:
            asyncio.set_event_loop(runner.get_loop())
            runner.run(serving)

    async def _serve_environment(self, url: str) -> None:
        with seeded():
            environment = load(self._link.setup)
        catalog = self._catalog = Catalog(environment)

        async def play(begin: Begin) -> EpisodeEnded:
            return await environment.play(catalog.find(begin), partial(self._link.admit, begin.rollout))

        async with environment.serving(url):
            await self._serve(play, Ready())

    async def _serve(self, play: Play, ready: Ready) -> None:
        loop = asyncio.get_running_loop()

        def deliver(message: ToEnvironment | None) -> None:
            loop.call_soon_threadsafe(self._messages.put_nowait, message)

        threading.Thread(target=self._link.read, args=[deliver], daemon=True).start()
        self._link.send(ready)
        while message := await self._messages.get():
            match message:
                case ListTasks() if self._catalog:
                    self._link.send(self._catalog.listed())
                case Begin() | ToolCall():
                    (context := copy_context()).run(ROLLOUT.set, message.rollout)
                    self._rollouts[message.rollout] = asyncio.create_task(self._play(play, message), context=context)
                    self._rollouts[message.rollout].add_done_callback(partial(self._rollouts.pop, message.rollout))
                case EndEpisode() if message.rollout in self._rollouts:
                    self._rollouts[message.rollout].cancel()
                    self._link.revoke(message.rollout)
        for task in self._rollouts.values():
            task.cancel()
        await asyncio.gather(*self._rollouts.values(), return_exceptions=True)

    async def _play(self, play: Play, begin: Begin | ToolCall) -> None:
        try:
            ended = await play(begin)
        except Unplayable as error:
            self._link.send(Ready(problem=str(error)))
            self._unplayable = True
            self._messages.put_nowait(None)
            return
        except BaseException as error:  # the user's code may raise anything, or call exit()
            ended = failed(error)
        self._link.revoke(begin.rollout)
        if not self._unplayable:  # the other rollouts are cancelled then, which is no error of theirs
            self._link.send(msgspec.structs.replace(ended, rollout=begin.rollout))


def main() -> int:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, OPEN_FILES)), hard))
    signal.signal(INTERRUPT, cancel_blocking_code)
    EnvironmentWorker(ProducerLink()).run()
    return 0


if __name__ == "__main__":
    sys.exit(run_program(main))
