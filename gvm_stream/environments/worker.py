"""The process that runs environments: `python -m gvm_stream.environments.worker`.

It runs with asyncio, as `verifiers` does, and in the Python installation that has the environment. All it says goes
through its standard output, so what an environment prints is sent to standard error instead.
"""

from __future__ import annotations

import asyncio
import importlib.metadata
import os
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from itertools import count
from typing import Any, BinaryIO, Protocol

import msgspec

from gvm_stream.environments.catalog import Catalog, Source, seeded
from gvm_stream.environments.endpoint import Endpoint
from gvm_stream.environments.messages import (
    Begin,
    EndEpisode,
    EpisodeEnded,
    FromEnvironment,
    ListTasks,
    Ready,
    Setup,
    ToEnvironment,
    Turn,
    TurnCompletion,
)
from gvm_stream.program import run_program
from gvm_stream.verify.frames import HEADER, content_length, frame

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
    if (major, minor) >= (0, 4):
        from gvm_stream.environments.tasksets import TasksetEnvironment

        return TasksetEnvironment(setup)
    from gvm_stream.environments.classic import ClassicEnvironment

    return ClassicEnvironment(setup)


class EnvironmentWorker:
    def __init__(self, out: BinaryIO) -> None:
        self._out = out
        self._rollouts: dict[int, asyncio.Task[None]] = {}
        self._speakers: dict[str, int] = {}
        """Conversation -> its rollout."""
        self._turns = count()
        self._completions: dict[int, asyncio.Future[TurnCompletion]] = {}

    def send(self, message: FromEnvironment) -> None:
        self._out.write(frame(message))
        self._out.flush()

    async def run(self, messages: AsyncIterator[ToEnvironment]) -> None:
        """Answer messages until there are no more."""
        setup = await anext(messages)
        assert isinstance(setup, Setup)
        async with AsyncExitStack() as stack:
            try:
                with seeded():
                    environment = load(setup)
                catalog = Catalog(environment)
                endpoint = Endpoint(setup.model, setup.longest, self._speak)
                await endpoint.start()
                await stack.enter_async_context(environment.serving(endpoint.url))
            except Exception as error:  # the code of an environment may raise anything
                self.send(Ready(problem=describe(error)))
                return
            self.send(Ready())
            async for message in messages:
                match message:
                    case ListTasks():
                        self.send(catalog.listed())
                    case Begin():
                        task = asyncio.create_task(self._play(environment, catalog, message))
                        self._rollouts[message.rollout] = task
                    case TurnCompletion():
                        if (waiting := self._completions.pop(message.turn, None)) and not waiting.done():
                            waiting.set_result(message)
                    case EndEpisode():
                        if found := self._rollouts.get(message.rollout):
                            found.cancel()
            for task in self._rollouts.values():
                task.cancel()
            await asyncio.gather(*self._rollouts.values(), return_exceptions=True)

    async def _play(self, environment: Environment, catalog: Catalog, begin: Begin) -> None:
        mine: list[str] = []

        def joins(speaker: str) -> None:
            mine.append(speaker)
            self._speakers[speaker] = begin.rollout

        try:
            ended = await environment.play(catalog.find(begin), joins)
        except asyncio.CancelledError:
            ended = EpisodeEnded(rollout=begin.rollout, problem="ended")
        except Exception as error:  # the code of an environment may raise anything
            ended = EpisodeEnded(rollout=begin.rollout, problem=describe(error))
        finally:
            del self._rollouts[begin.rollout]
            for speaker in mine:
                del self._speakers[speaker]
        self.send(msgspec.structs.replace(ended, rollout=begin.rollout))

    async def _speak(self, speaker: str, prompt: list[int], max_tokens: int | None, stops: list[int]) -> TurnCompletion:
        turn = next(self._turns)
        if speaker not in self._speakers:
            return TurnCompletion(
                turn=turn, tokens=(), logprobs=(), truncated=True, problem=f"there is no conversation {speaker!r}"
            )
        completion = self._completions[turn] = asyncio.get_running_loop().create_future()
        rollout = self._speakers[speaker]
        self.send(
            Turn(
                rollout=rollout,
                turn=turn,
                speaker=speaker,
                prompt=tuple(prompt),
                max_tokens=max_tokens,
                stop_token_ids=tuple(stops),
            )
        )
        try:
            answer: TurnCompletion = await completion
            return answer
        finally:
            self._completions.pop(turn, None)


def describe(error: BaseException) -> str:
    """Return an error on one line, with its cause."""
    text = " ".join(str(error).split()) or type(error).__name__
    cause = error.__cause__
    return f"{text} ({describe(cause)})" if cause is not None and str(cause) not in text else text


async def read_messages(stream: asyncio.StreamReader) -> AsyncIterator[ToEnvironment]:
    decoder = msgspec.msgpack.Decoder(ToEnvironment)
    while True:
        try:
            length = content_length(await stream.readexactly(HEADER))
            content = await stream.readexactly(length)
        except asyncio.IncompleteReadError:
            return
        yield decoder.decode(content)


async def serve() -> None:
    out = os.fdopen(os.dup(sys.stdout.fileno()), "wb")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    reader = asyncio.StreamReader(limit=2**30)
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    await EnvironmentWorker(out).run(read_messages(reader))


def main() -> int:
    asyncio.run(serve())
    return 0


if __name__ == "__main__":
    sys.exit(run_program(main))
