"""Verifier processes that can be killed, because a response may hold a computation that never ends.

The items of a call are judged in order, a few at a time, by `workers` processes. The time limit of an item is measured
in the process that judges it, which ends itself when the time is up. Starting and waiting therefore do not count, and
code that never returns to the interpreter is stopped, too. An item that takes much longer than the others is slow. It
keeps its process, after a while at a lower priority, and another process takes its place, so that a computation without
end does not delay other items. There are never more slow processes than workers.

With `workers = 0` there is one at first, which serves a quick verifier best and keeps the state of a user's function in
one place. More follow once it has shown that verdicts take CPU time, and that there is room for its copies.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

import anyio
import anyio.abc
import msgspec

from gvm_stream.common.processes.system import usable_cpus
from gvm_stream.config import VerifierSection
from gvm_stream.verify.parts.messages import Greeting, PartCall, PartResult, time_limit
from gvm_stream.verify.processes import LOST, Template, WorkerProcess
from gvm_stream.verify.stats import PoolStats
from gvm_stream.verify.verdict import CRASHED, TIMEOUT, Verdict, VerifyItem

CHUNK = 32
"""Largest number of items that are sent to a worker at once."""
CHUNK_S = 0.02
"""Time that a chunk of items should take, in seconds. Beside a busy engine, the exchange alone takes some ms."""
TIMEOUT_S = 0.03
"""Shortest time after which an item is slow, in seconds."""
SLOW_FACTOR = 5.0
"""Multiple of the recent mean time of an item after which an item is slow."""
PATIENCE_S = 1.0
"""Seconds for which items wait behind a slow call of a user's function, before another worker calls it for them."""
GRACE_S = 5.0
"""Seconds after which a worker that should have ended itself is killed. It may have been stopped from outside."""
CONTROL_WAIT_S = 5.0
"""Seconds after which a control gets a worker of its own, because all items ahead of it may hang."""
MEAN_WEIGHT = 0.05
"""Weight of each new verdict in the moving average of the time of a verdict."""
MAX_WORKERS = 8
"""Largest number of workers with `workers = 0`. They never get more than half of the cores."""
COSTLY_S = 0.001
"""CPU seconds of a verdict from which more workers help."""

Job = VerifyItem | PartCall
Result = Verdict | PartResult


class _Call(msgspec.Struct):
    items: Sequence[Job]
    verdicts: list[Result]
    queue: deque[int]
    """Indices of the items that no worker has."""
    tasks: anyio.abc.TaskGroup
    on_verdict: Callable[[int, Result], None]
    lost: set[int] = msgspec.field(default_factory=set)
    """Indices of the items with which a worker has ended once."""


class _Turn(msgspec.Struct):
    """A worker with the indices of the items that it judges, oldest first."""

    call: _Call
    worker: WorkerProcess
    indices: deque[int]
    slot: ExitStack
    slow: bool = False
    """True if one of the items was slow. The worker may then have lost its priority."""
    relieved: bool = False
    """True if its other items have gone back to the queue. It would still judge them, so it is of no further use."""
    aside: bool = False
    """True if the worker has left its slot to another one and counts as a slow process."""


class Workers:
    def __init__(self, settings: VerifierSection, template: Template, stats: PoolStats) -> None:
        self._settings, self._template, self.stats = settings, template, stats
        self.count = settings.workers or 1
        """Number of workers that judge at a time, without the slow ones."""
        self._most = settings.workers or min(MAX_WORKERS, int(usable_cpus()) // 2)
        self._slots, self._slow = anyio.Semaphore(self.count), anyio.Semaphore(self.count)
        self._idle: list[WorkerProcess] = []
        self._mean_s = CHUNK_S
        self._keeps_slow = settings.runs_user_code
        """Users' functions may load a model or start a process with their first item, so a new worker would be slow
        again. Such workers begin with a single item, keep their priority, and are used again."""

    @property
    def are_quick(self) -> bool:
        """True if recent items took so little time that several are sent to a worker at once."""
        return 2 * self._mean_s <= CHUNK_S

    async def add(self) -> Greeting:
        """Start a worker, so that the first responses do not wait for it."""
        self._idle.append(worker := await self._template.fork())
        return worker.greeting

    async def ask(self, call: PartCall) -> PartResult:
        (result,) = await self.run([call])
        return result if isinstance(result, PartResult) else PartResult([result] * len(call.items))

    async def run(self, items: Sequence[Job], on_verdict: Callable[[int, Any], None] = lambda *_: None) -> list[Any]:
        """Return the result of each job, or an unscorable verdict if it hangs or crashes."""
        verdicts: list[Result] = [CRASHED] * len(items)
        queue = deque(range(len(items)))
        self.stats.waiting += len(items)
        try:
            async with anyio.create_task_group() as tasks:
                call = _Call(items, verdicts, queue, tasks, on_verdict)
                for _ in range(min(self.count, len(items))):
                    tasks.start_soon(self._take_turn, call)
        finally:
            self.stats.waiting -= len(queue)
        return verdicts

    async def _take_turn(self, call: _Call) -> None:
        """Have a worker judge some items, then queue again for the rest, so that calls take turns with the workers."""
        if not call.queue:
            return
        with ExitStack() as slot:
            with anyio.move_on_after(CONTROL_WAIT_S if call.items[0].control else None):
                await self._slots.acquire()
                slot.callback(self._slots.release)
            if not call.queue:
                return
            worker = await self._worker()
            room = 1 if self._keeps_slow and not worker.judged else self._settings.recycle_after - worker.judged
            turn = _Turn(call, worker, self._take(call, room), slot)
            keep = False
            try:
                keep = await self._judge(turn)
                self._grow(worker)
            finally:
                self.stats.running -= len(turn.indices)
                await self._release_worker(worker, keep=keep)
        if call.queue:
            call.tasks.start_soon(self._take_turn, call)

    async def _judge(self, turn: _Turn) -> bool:
        """Fill in the verdicts of a turn. Return False if its worker must not be used again."""
        started, first = anyio.current_time(), not turn.worker.judged
        limit = time_limit(self._settings, turn.call.items[turn.indices[0]], first=first) if turn.indices else 0.0
        try:
            await turn.worker.send([turn.call.items[index] for index in turn.indices])
            while turn.indices:
                with anyio.fail_after(limit + GRACE_S):
                    verdicts = await self._next_verdicts(turn)
                now = anyio.current_time()
                for verdict in verdicts[: len(turn.indices)]:  # the rest is of items that other workers have
                    self._finish(turn.call, turn.indices, verdict, (now - started) / len(verdicts))
                started = now
        except LOST:
            self.stats.killed += 1
            self._finish_lost(turn.call, turn.indices, anyio.current_time() - started, limit)
            return False
        return not turn.relieved if self._keeps_slow else not turn.slow

    def _grow(self, worker: WorkerProcess) -> None:
        """Allow all workers if this one shows that they help. They are started when items wait for them."""
        if self.count < self._most and worker.cpu_per_verdict() >= COSTLY_S and worker.has_room_for(self._most):
            for _ in range(self.count, self._most):
                self._slots.release()
                self._slow.release()
            self.count = self._most

    async def _next_verdicts(self, turn: _Turn) -> list[Result]:
        began = anyio.current_time()
        while True:
            with anyio.move_on_after(max(TIMEOUT_S, SLOW_FACTOR * self._mean_s)):
                return await turn.worker.receive()
            self._set_aside(turn, relieve=not self._keeps_slow or anyio.current_time() - began > PATIENCE_S)

    def _set_aside(self, turn: _Turn, *, relieve: bool) -> None:
        """Handle a turn whose first item is slow. With `relieve`, its other items go back to the queue. If there are
        fewer slow processes than allowed, another worker takes over its slot."""
        if turn.slow and not self._keeps_slow:  # for the second time at least
            turn.worker.give_way()
        turn.slow = True
        if relieve and len(turn.indices) > 1:
            turn.relieved = True
            while len(turn.indices) > 1:
                self._put_back(turn.call, [turn.indices.pop()])
            if turn.aside:
                turn.call.tasks.start_soon(self._take_turn, turn.call)
        if not turn.aside:
            with contextlib.suppress(anyio.WouldBlock):
                self._slow.acquire_nowait()
                turn.aside = True
                turn.slot.close()
                turn.slot.callback(self._slow.release)
                turn.call.tasks.start_soon(self._take_turn, turn.call)

    def _take(self, call: _Call, max_items: int) -> deque[int]:
        """Take the next items from the queue: few if they take long, so that all workers are busy until the end."""
        in_time = max(1, min(CHUNK, int(CHUNK_S / self._mean_s)))
        size = min(len(call.queue), max_items, in_time)
        self.stats.waiting -= size
        self.stats.running += size
        return deque(call.queue.popleft() for _ in range(size))

    def _put_back(self, call: _Call, indices: Sequence[int]) -> None:
        self.stats.waiting += len(indices)
        self.stats.running -= len(indices)
        call.queue.extendleft(reversed(indices))

    def _finish(self, call: _Call, indices: deque[int], verdict: Result, seconds: float) -> None:
        index = indices.popleft()
        call.verdicts[index] = verdict
        call.on_verdict(index, verdict)
        self.stats.running -= 1
        self.stats.seconds.append(seconds)
        self.stats.verdicts += isinstance(call.items[index], VerifyItem)
        self.stats.total_seconds += seconds
        self._mean_s += MEAN_WEIGHT * (min(seconds, TIMEOUT_S + self._mean_s) - self._mean_s)

    def _finish_lost(self, call: _Call, indices: deque[int], seconds: float, limit: float) -> None:
        """Handle a worker that has ended while it judged the first item. Another worker tries this item again, unless
        its time was up or a worker has ended with it before."""
        first = indices[0]
        if seconds >= limit:
            self._finish(call, indices, TIMEOUT, seconds)
        elif first in call.lost:
            self._finish(call, indices, CRASHED, seconds)
        call.lost.add(first)
        self._put_back(call, [*indices])
        indices.clear()

    async def _worker(self) -> WorkerProcess:
        while self._idle:
            worker = self._idle.pop()
            if not worker.has_ended():
                return worker
            self.stats.killed += 1
            await worker.kill()
        return await self._template.fork()

    async def _release_worker(self, worker: WorkerProcess, *, keep: bool) -> None:
        room = self.count * (2 if self._keeps_slow else 1)
        if keep and worker.judged < self._settings.recycle_after and len(self._idle) < room:
            self._idle.append(worker)
            return
        self.stats.recycled += keep
        with anyio.CancelScope(shield=True):
            await worker.kill()

    async def discard_idle(self) -> None:
        with anyio.CancelScope(shield=True):
            while self._idle:
                await self._idle.pop().kill()
