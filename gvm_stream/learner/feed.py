"""The learner's connection to the allocator, for code that blocks.

The connection is a `Link` in the event loop of a second thread, so that heartbeats and messages go out while the
learner computes. The allocator may be killed and restarted at any time: the feed then repeats what has not been
acknowledged, and the learner continues training on what it has.

The next batch is asked for together with the result of the last one, and arrives while the learner publishes or saves.
It cannot come earlier: its lags and coefficients depend on that result, and so does whether there is one.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager
from functools import partial

import trio
from anyio.from_thread import BlockingPortal, start_blocking_portal

from gvm_stream.config import StreamSection
from gvm_stream.errors import GvmStreamError, RunOver, WaitInterrupted
from gvm_stream.stream.metrics.health import Health
from gvm_stream.stream.protocol.link import Link, open_link
from gvm_stream.stream.protocol.membership import Membership
from gvm_stream.stream.protocol.messages import (
    Batch,
    BatchRequest,
    Checkpointed,
    Goodbye,
    Heartbeat,
    Published,
    StepAck,
    StepDone,
    Stop,
    ToAllocator,
    Welcome,
)

LINGER_S = 1.0
"""Seconds that the last messages have to be sent when the feed is closed."""


class Feed:
    """Hands out the allocator's batches and sends it messages. It belongs to one thread; others may only call `post`
    and `wake`, and set `interrupted`."""

    def __init__(
        self,
        stream: StreamSection,
        *,
        name: str,
        shared_config: dict[str, str],
        checkpoints: tuple[int, ...],
        health: Health,
        membership: Membership | None = None,
    ) -> None:
        self._stream, self._health, self._membership = stream, health, membership
        self._name, self._shared_config, self._checkpoints = name, shared_config, checkpoints
        self._open = ExitStack()
        self._portal: BlockingPortal = self._open.enter_context(start_blocking_portal("trio"))
        self._token = self._portal.call(trio.lowlevel.current_trio_token)
        # Everything below is used in the event loop only, except where it says otherwise.
        self._outbox, self._to_send = trio.open_memory_channel[ToAllocator](math.inf)
        self._news = trio.Event()
        """Set when something has happened that the learner may be waiting for."""
        self._joining, self._joined = trio.CancelScope(), False
        self._problem: GvmStreamError | None = None
        """The error that ended the connection."""
        self._waiting_for = ""
        self._batch: Batch | None = None
        """The newest batch that has arrived and has not been handed out."""
        self._wanted: BatchRequest | None = None
        """The request for the learner's next batch."""
        self._step = 0
        """Number of batches that the model in memory has been trained on."""
        self._unacked: dict[int, StepDone] = {}
        self._published: Published | None = None
        self._checkpointed: Checkpointed | None = None
        self._interrupted = False
        self._left = False
        """True after the goodbye. The allocator would answer any further message by asking for a new hello."""
        self.alarm: Callable[[], object] = lambda: False
        """Ends the waits for a batch and for the end of the run while it returns something true. It is asked after
        news, after `wake`, and at least every `stream.silence_s`."""
        self.stop: Stop | None = None
        """Set once the allocator has ended the run. May be read in any thread."""

    @property
    def interrupted(self) -> bool:
        """True if a signal or another thread has ended all waits."""
        return self._interrupted

    @interrupted.setter
    def interrupted(self, interrupted: bool) -> None:
        self._interrupted = interrupted
        self._token.run_sync_soon(self._interrupt)

    def wake(self) -> None:
        self._token.run_sync_soon(lambda: self._news.set())

    def join(self) -> Welcome:
        """Say hello and wait up to `stream.progress_s` for the allocator. Raise StreamError if it does not answer or
        refuses this learner."""
        if self._interrupted:
            raise WaitInterrupted("interrupted while waiting for the allocator")
        return self._open.enter_context(self._portal.wrap_async_context_manager(self._connection()))

    def batch(self, step: int) -> Batch | None:
        """Ask for batch `step` and wait for it. Return None if the run ends instead, on `interrupted` or `alarm`.

        Raise StreamError if the allocator refuses this learner or is silent for `stream.progress_s`.
        """
        return self._portal.call(self._wait_for_batch, step)

    def ask_ahead(self, step: int) -> None:
        """Ask for batch `step`, so that it is there when `batch` is called."""
        self._token.run_sync_soon(self._ask, step)

    def wait_for_stop(self) -> None:
        """Wait until the allocator ends the run. It evaluates the last weights meanwhile."""
        self._portal.call(self._wait_for_stop)

    def wait_for_acks(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` until the allocator has saved the results of all batches."""
        self._portal.call(self._wait_for_acks, timeout_s)

    def working(self) -> None:
        """Call this between micro-batches, as a sign that the learner does not hang."""
        self._health.turn()

    def busy(self) -> AbstractContextManager[None]:
        """Tell the allocator, while the block runs, that the learner loads or writes files."""
        return self._health.busy()

    def send(self, message: ToAllocator) -> None:
        """Send a message. What the allocator must not miss is repeated when it has been restarted."""
        self._token.run_sync_soon(self._put, message)

    post = send
    """Send a message like `send`, from any thread."""

    def close(self) -> None:
        """Send what is left, for at most `LINGER_S`, and end the connection."""
        self._open.close()

    # --- in the event loop ---

    @asynccontextmanager
    async def _connection(self) -> AsyncIterator[Welcome]:
        with self._joining:
            async with (
                open_link(
                    self._stream,
                    role="learner",
                    name=self._name,
                    shared_config=self._shared_config,
                    checkpoints=self._checkpoints,
                    timeout_s=self._stream.progress_s,
                    membership=self._membership,
                ) as link,
                trio.open_nursery() as nursery,
            ):
                self._joined, self._step = True, link.welcome.next_step
                link.step, link.heartbeat = lambda: self._step, self._heartbeat
                nursery.start_soon(self._until_it_fails, link.beat)
                nursery.start_soon(self._until_it_fails, partial(self._listen, link))
                all_sent = trio.Event()
                nursery.start_soon(self._send_all, link, all_sent)
                yield link.welcome
                self._outbox.close()
                with trio.move_on_after(LINGER_S):
                    await all_sent.wait()
                nursery.cancel_scope.cancel()
        if not self._joined:
            raise WaitInterrupted("interrupted while waiting for the allocator")

    async def _until_it_fails(self, loop: Callable[[], Awaitable[None]]) -> None:
        """Run a loop of the connection. Its error is raised where the learner next waits."""
        try:
            await loop()
        except RunOver as over:
            self.stop = self.stop or Stop(reason=str(over), final=False)
        except GvmStreamError as error:
            self._problem = error
        self._news.set()

    async def _listen(self, link: Link) -> None:
        while True:
            match await link.receive():
                case Batch() as batch:
                    self._batch = batch
                case StepAck(step=step):
                    self._unacked.pop(step, None)
                case Stop() as stop:
                    self.stop = stop
                case Welcome() if not self._left:  # the allocator has been restarted
                    self._repeat()
                case _:
                    continue
            self._news.set()

    async def _send_all(self, link: Link, all_sent: trio.Event) -> None:
        async for message in self._to_send:
            await link.send(message)
        all_sent.set()

    def _put(self, message: ToAllocator) -> None:
        match message:
            case StepDone():
                self._step = message.step + 1
                self._unacked[message.step] = message
            case Published():
                self._published = message
            case Checkpointed():
                self._checkpointed = message
            case Goodbye():
                self._left = True
        self._outbox.send_nowait(message)

    def _ask(self, step: int) -> None:
        if self._wanted is None or self._wanted.step != step:
            self._wanted = BatchRequest(step=step)
            self._outbox.send_nowait(self._wanted)

    def _repeat(self) -> None:
        """Send again what the allocator may not have received or not have saved, and what the learner waits for."""
        for message in (self._published, *self._unacked.values(), self._checkpointed, self._wanted):
            if message is not None:
                self._outbox.send_nowait(message)

    async def _wait_for_batch(self, step: int) -> Batch | None:
        self._step = step
        self._ask(step)
        try:
            if self._is_over():  # also if the batch has arrived
                return None
            while self._batch is None or self._batch.step != step:
                if not await self._wait(f"batch {step}"):
                    return None
            return self._batch
        finally:
            self._batch = self._wanted = None

    async def _wait_for_stop(self) -> None:
        while await self._wait("the end of the run"):
            pass

    async def _wait(self, waiting_for: str) -> bool:
        """Wait for news, and repeat everything if there is none for `stream.silence_s`. Return False if the learner
        should not wait any longer."""
        if self._is_over():
            return False
        self._waiting_for = waiting_for
        with trio.move_on_after(self._stream.silence_s) as timeout:
            await self._news.wait()
        self._news, self._waiting_for = trio.Event(), ""
        if timeout.cancelled_caught:  # a message or its answer may have been lost
            self._repeat()
        return True

    def _is_over(self) -> bool:
        if self._problem is not None:
            raise self._problem
        return self.stop is not None or self._interrupted or bool(self.alarm())

    async def _wait_for_acks(self, timeout_s: float) -> None:
        with trio.move_on_after(timeout_s):
            while self._unacked and self._problem is None:
                await self._news.wait()
                self._news = trio.Event()

    def _interrupt(self) -> None:
        if not self._joined:
            self._joining.cancel()
        self._news.set()

    def _heartbeat(self) -> Heartbeat | None:
        """Return the next heartbeat, or None if the learner hangs: the allocator must then take it for dead."""
        if self._waiting_for:
            self._health.turn()
        if self._left or self._health.hanging():
            return None
        return Heartbeat(waiting_for=self._waiting_for, busy=self._health.is_busy)
