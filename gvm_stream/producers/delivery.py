"""Delivery of rollouts to the allocator. Each is kept, and sent again if need be, until the allocator confirms it."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence

import trio

from gvm_stream.config.stream import REPORT_BYTES
from gvm_stream.stream.protocol import messages as m
from gvm_stream.stream.protocol.link import Link

MAX_PER_MESSAGE = 64


class Delivery:
    def __init__(self, link: Link, resend_s: float) -> None:
        """`resend_s` is the time in seconds that the allocator may take to confirm what was sent."""
        self._link, self._resend_s = link, resend_s
        # The channel needs no bound: it never holds more than the work in flight, which is bounded by the credits.
        self._to_send, self._rollouts = trio.open_memory_channel[tuple[m.Rollout, ...]](math.inf)
        self.in_flight: dict[int, int] = {}
        """Rollout id -> attempt of every work item whose rollout the allocator has not confirmed."""
        self._sent: deque[m.RolloutReport] = deque()
        """Messages that the allocator has not confirmed, oldest first."""
        self._seq = 0
        self._sent_at = -math.inf
        """Time at which the oldest message in `_sent` was sent or became the oldest."""
        self._empty = trio.Event()

    def take(self, orders: Sequence[m.WorkOrder]) -> None:
        self.in_flight.update((order.rollout_id, order.attempt) for order in orders)

    def put(self, rollout: m.Rollout, *together: m.Rollout) -> None:
        """Queue rollouts for one message, so that the allocator gets all of them or none."""
        self._to_send.send_nowait((rollout, *together))

    async def run(self) -> None:
        """Send the rollouts that are `put`, and send them again if they get lost, without end."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_again)
            async for first in self._rollouts:
                batch, size = [*first], sum(len(one.payload) for one in first)
                await trio.lowlevel.checkpoint()  # verdicts that have arrived together share a message
                while len(batch) < MAX_PER_MESSAGE and size < REPORT_BYTES:
                    try:
                        more = self._rollouts.receive_nowait()
                    except trio.WouldBlock:
                        break
                    batch += more
                    size += sum(len(one.payload) for one in more)
                await self.send(batch)

    async def send(self, rollouts: Sequence[m.Rollout]) -> None:
        self._seq += 1
        message = m.RolloutReport(seq=self._seq, rollouts=tuple(rollouts))
        if not self._sent:
            self._sent_at = trio.current_time()
        self._sent.append(message)
        await self._link.send(message)

    def received(self, seq: int) -> None:
        """Forget all messages up to `seq`, because the allocator has confirmed them."""
        while self._sent and self._sent[0].seq <= seq:
            self._sent_at = trio.current_time()
            for rollout in self._sent.popleft().rollouts:
                if self.in_flight.get(rollout.rollout_id) == rollout.attempt:
                    del self.in_flight[rollout.rollout_id]
        if not self.in_flight:
            self._empty.set()

    async def resend(self) -> None:
        self._sent_at = trio.current_time()
        for message in tuple(self._sent):
            await self._link.send(message)

    async def wait_until_empty(self) -> None:
        """Wait until the allocator has confirmed everything in flight."""
        if self.in_flight:
            self._empty = trio.Event()
            await self._empty.wait()

    async def _send_again(self) -> None:
        """Send overdue messages again, but not while the allocator is silent: they would only pile up in the socket."""
        while True:
            await trio.sleep(self._resend_s)
            overdue = self._sent and trio.current_time() - self._sent_at > self._resend_s
            if overdue and self._link.silent_since is None:
                await self.resend()
