"""The producer's side of a process that runs an agent, tools or an environment (`tasks/environments/worker.py`)."""

from __future__ import annotations

import contextlib
import logging
import math
import os
import tempfile
from collections.abc import AsyncIterator, Iterator
from typing import IO, NamedTuple

import msgspec
import trio

from gvm_stream.config import Config
from gvm_stream.errors import DataError
from gvm_stream.tasks.environments import messages as m
from gvm_stream.tasks.environments.event_loop import INTERRUPT, NOBODY, LoopState
from gvm_stream.tasks.environments.start import StartedWorker, setup_of, start_worker
from gvm_stream.verify.frames import frame, split_frames

log = logging.getLogger(__name__)

START_S = 300.0
"""Longest time in seconds that an environment may take to load, for example because it loads a data set."""
ANSWER_S = 5.0
"""Longest time in seconds that a process may take to end a rollout that has timed out."""
SAMPLES = 8
"""Least number of times that the event loop of a process is looked at within `environment.timeout_s`."""

_MESSAGES: msgspec.msgpack.Decoder[m.FromEnvironment] = msgspec.msgpack.Decoder(m.FromEnvironment)


class ProcessEnded(NamedTuple):
    """The process has ended, so its rollouts have no result."""

    by_another: bool = False
    """True if it was running the code of another rollout."""


EnvironmentEvent = m.Turn | m.ChatRequest | m.EpisodeEnded | m.ToolResult | ProcessEnded


class EnvironmentProcess:
    """A process in which rollouts go on side by side. `run` starts it and keeps it."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._out, self._queue = trio.open_memory_channel[m.ToEnvironment](math.inf)
        self._inboxes: dict[int, trio.MemorySendChannel[EnvironmentEvent]] = {}
        self._worker: StartedWorker | None = None
        self._loop = LoopState()
        self.interval_s = min(2.0, config.environment.timeout_s / SAMPLES)
        """Time between two looks at the event loop."""
        named = config.environment.id
        self._setting = f"environment.id = {named!r}" if named else config.environment.setting
        self.ready = trio.Event()
        """Set while the process takes work."""
        self.loaded = m.Ready()
        """The `Ready` message of the first start."""

    @property
    def rollouts(self) -> int:
        return len(self._inboxes)

    def is_free_for(self, rollout: int) -> bool:
        """Return whether a rollout could continue now: the process neither starts nor runs the code of another."""
        return self.ready.is_set() and self._loop.rollout in (NOBODY, rollout)

    @contextlib.contextmanager
    def rollout(self, begin: m.Begin | m.ToolCall) -> Iterator[trio.MemoryReceiveChannel[EnvironmentEvent]]:
        """Begin a rollout and yield the channel with its messages. It ends, with its tools, when the block does."""
        self._inboxes[begin.rollout], inbox = trio.open_memory_channel[EnvironmentEvent](math.inf)
        self.send(begin)
        try:
            yield inbox
        finally:
            del self._inboxes[begin.rollout]
            self.send(m.EndEpisode(rollout=begin.rollout))

    def send(self, message: m.ToEnvironment) -> None:
        self._out.send_nowait(message)

    def kill(self) -> None:
        """End the process with all processes it has started. `run` starts it again."""
        if self._worker is not None:
            self._clear_ready()
            self._worker.kill()

    def _clear_ready(self) -> None:
        if self.ready.is_set():
            self.ready = trio.Event()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the process, and start it again when it ends. Raise DataError if it cannot load the environment."""
        while True:
            await self._run_once(task_status)
            task_status = trio.TASK_STATUS_IGNORED
            log.warning("the process of %s has ended; it is restarted", self._setting)
            for rollout, inbox in self._inboxes.items():
                inbox.send_nowait(ProcessEnded(by_another=self._loop.rollout not in (NOBODY, rollout)))

    async def _run_once(self, task_status: trio.TaskStatus[None]) -> None:
        with tempfile.NamedTemporaryFile(prefix="gvm-stream-loop-") as shared:
            shared.truncate(LoopState.BYTES)
            self._loop = LoopState(shared.name)
            self._worker = worker = await trio.to_thread.run_sync(start_worker, self._config)
            try:
                async with (
                    trio.lowlevel.FdStream(os.dup(worker.stdin.fileno())) as stdin,
                    trio.lowlevel.FdStream(os.dup(worker.stdout.fileno())) as stdout,
                    trio.open_nursery() as nursery,
                ):
                    nursery.start_soon(self._write, stdin, shared.name)
                    nursery.start_soon(self._watch, worker, shared)
                    await self._read(stdout, task_status)
                    nursery.cancel_scope.cancel()
            finally:
                self._clear_ready()
                self._worker = None
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(worker.close)

    async def _watch(self, worker: StartedWorker, shared: IO[bytes]) -> None:
        """Interrupt code that blocks the event loop for too long, and kill the process if that does not help."""
        await self.ready.wait()
        shared.close()  # both sides have mapped it, and a producer that is killed leaves no file
        timeout_s, blocked_s = self._config.environment.timeout_s, 0.0
        while blocked_s < timeout_s + ANSWER_S:
            steps = self._loop.steps
            self.send(m.Ping())
            await trio.sleep(self.interval_s)
            blocked_s = blocked_s + self.interval_s if steps == self._loop.steps else 0.0
            if blocked_s > timeout_s + self.interval_s:  # its rollout has timed out by now
                worker.process.send_signal(INTERRUPT)
        self.kill()

    async def _write(self, stdin: trio.abc.SendStream, loop_state: str) -> None:
        with contextlib.suppress(trio.BrokenResourceError):  # it has ended, which `_read` sees, too
            setup = msgspec.structs.replace(
                setup_of(self._config), describe_tools=not self.loaded.schemas, loop_state=loop_state
            )
            await stdin.send_all(frame(setup))
            async for message in self._queue:
                more = [self._queue.receive_nowait() for _ in range(self._queue.statistics().current_buffer_used)]
                await stdin.send_all(b"".join(map(frame, [message, *more])))

    async def _read(self, stdout: trio.abc.ReceiveStream, task_status: trio.TaskStatus[None]) -> None:
        """Pass on what the process says until it ends. Raise DataError if it ends before it is ready."""
        problem, received = "its process has ended", b""
        with trio.move_on_after(START_S) as timeout:
            async for chunk in stdout:
                contents, received = split_frames(received + chunk)
                for message in map(_MESSAGES.decode, contents):
                    if isinstance(message, m.Turn | m.ChatRequest | m.EpisodeEnded | m.ToolResult):
                        if inbox := self._inboxes.get(message.rollout):
                            await inbox.send(message)  # one at a time, or all episodes would move in lockstep
                    elif isinstance(message, m.Ready):
                        problem, timeout.deadline = message.problem, math.inf
                        if not problem:
                            self.loaded = self.loaded if self.loaded.schemas else message
                            self.ready.set()
                            task_status.started()
        if timeout.cancelled_caught:
            problem = f"it was not ready after {START_S:g} s"
        if problem:
            named = problem.startswith("environment.")
            raise DataError(problem if named else f"{self._setting} cannot be loaded: {problem}")


class EpisodeWorkers(NamedTuple):
    processes: list[EnvironmentProcess]
    nursery: trio.Nursery


@contextlib.asynccontextmanager
async def run_processes(config: Config) -> AsyncIterator[EpisodeWorkers]:
    """Yield the processes when they are ready, and their nursery. All its tasks end with the block."""
    async with trio.open_nursery() as nursery:
        processes = [EnvironmentProcess(config) for _ in range(config.environment.processes)]
        async with trio.open_nursery() as starting:
            for process in processes:
                starting.start_soon(nursery.start, process.run)
        yield EpisodeWorkers(processes, nursery)
        nursery.cancel_scope.cancel()
