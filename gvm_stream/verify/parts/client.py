"""The pool's side of a process that answers many calls at once (`service.py`)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

import anyio
import msgspec
from anyio.streams.buffered import BufferedByteReceiveStream

from gvm_stream.config.verifier import MODEL_KINDS, VerifierSection
from gvm_stream.errors import ConfigError
from gvm_stream.verify.frames import HEADER, content_length, frame
from gvm_stream.verify.parts.messages import PartCall, PartResult, time_limit
from gvm_stream.verify.processes import LOST, Template, WorkerProcess
from gvm_stream.verify.stats import PoolStats
from gvm_stream.verify.verdict import CRASHED, VerdictUnscorable

Ask = Callable[[PartCall], Awaitable[PartResult]]
SILENCE_S = 240.0
"""Seconds beyond its time limit after which a call takes its process for stopped. It may wait for many others."""
GROWTH = 0.1
"""Increase of a lowered limit with each answered call."""
OVERLOADED = ("verifier timeout", "timed out", "ConnectionReset", "status 429", "status 503")
"""Words of the reasons that too many calls at once may be the cause of."""


class ServiceClient:
    """A call of a function or of `http` that fails among others is repeated by a worker, which makes one at a time. If
    it then succeeds, the limit of calls at once is halved, and grows again slowly."""

    def __init__(
        self, settings: VerifierSection, template: Template, parts: tuple[str, ...], stats: PoolStats, alone: Ask
    ) -> None:
        self._settings, self._template, self._parts, self._stats, self._alone = settings, template, parts, stats, alone
        self._process: WorkerProcess | None = None
        self._running: Counter[WorkerProcess] = Counter()
        self._starting = anyio.Lock()
        self._limit = float(settings.concurrency)
        self._slots = anyio.CapacityLimiter(settings.concurrency)
        self._counted_at = 0.0
        self._deadlines: set[anyio.CancelScope] = set()
        self.calls = 0
        """Number of calls that run or wait."""

    async def start(self) -> WorkerProcess:
        """Return the process, after starting it if need be. Raise ConfigError if it cannot load a part."""
        async with self._starting:
            if self._process is None:
                self._process = await self._template.fork(self._parts)
            return self._process

    async def close(self) -> None:
        if self._process:
            await self._process.kill()

    async def ask(self, call: PartCall) -> PartResult:
        if call.control:
            return await self._exchange(call) or await self._retry(call)
        self._count(+1)
        try:
            async with self._slots:
                return await self._ask(call)
        finally:
            self._count(-1)

    async def _ask(self, call: PartCall) -> PartResult:
        crowd, result = self._slots.borrowed_tokens, await self._exchange(call)
        if call.part in MODEL_KINDS:
            return result or await self._retry(call)
        crowd = max(crowd, self._slots.borrowed_tokens)
        if result and not (crowd > 1 and _is_overloaded(call, result)):
            self._limit = min(self._limit + GROWTH, self._settings.concurrency)
        elif not _is_overloaded(call, result := await self._alone(call)) and crowd > 1:
            self._limit = min(self._limit, crowd / 2)
        self._slots.total_tokens = int(self._limit)
        return result

    async def _retry(self, call: PartCall) -> PartResult:
        """Repeat a call whose process has ended."""
        if call.part not in MODEL_KINDS:
            return await self._alone(call)
        return await self._exchange(call) or PartResult([CRASHED] * len(call.items))

    async def _exchange(self, call: PartCall) -> PartResult | None:
        """Return the result, or None if the process has ended."""
        try:
            process = await self.start()
        except ConfigError as error:  # it has started before, so it may again
            return PartResult([VerdictUnscorable(str(error), "crashed")] * len(call.items))
        self._running[process] += 1
        process.judged += len(call.items)
        if process.judged >= self._settings.recycle_after and call.part not in MODEL_KINDS:
            self._stats.recycled += self._retire(process)
        try:
            with self._time_limit(call):
                async with await anyio.connect_unix(process.address) as stream:
                    await stream.send(frame(call))
                    reply = BufferedByteReceiveStream(stream)
                    content = await reply.receive_exactly(content_length(await reply.receive_exactly(HEADER)))
            result = msgspec.msgpack.decode(content, type=PartResult)
            if call.control and call.part == "reward_model" and isinstance(result.verdicts[0], VerdictUnscorable):
                self._retire(process)  # an error of CUDA lasts as long as its process
            return result
        except LOST:
            self._stats.killed += self._retire(process)
            return None
        finally:
            self._running[process] -= 1
            if process is not self._process and not self._running[process]:
                del self._running[process]
                await process.kill()

    @contextmanager
    def _time_limit(self, call: PartCall) -> Iterator[None]:
        """Calls of a reward model queue for its passes, so each answer restarts the time of those that wait."""
        seconds = time_limit(self._settings, call) + SILENCE_S
        with anyio.fail_after(seconds) as scope:
            self._deadlines.add(scope)
            try:
                yield
            finally:
                self._deadlines.remove(scope)
        for waiting in self._deadlines if call.part == "reward_model" else ():
            waiting.deadline = anyio.current_time() + seconds

    def _retire(self, process: WorkerProcess) -> bool:
        """Give later calls to a new process. Return False if they have one already."""
        if current := self._process is process:
            self._process = None
        return current

    def _count(self, change: int) -> None:
        """Count the time in which the process has any call, since calls at the same time share their seconds."""
        now = anyio.current_time()
        self._stats.total_seconds += (now - self._counted_at) * bool(self.calls)
        self._stats.running += change
        self.calls, self._counted_at = self.calls + change, now


def _is_overloaded(call: PartCall, result: PartResult) -> bool:
    if not isinstance(first := result.verdicts[0], VerdictUnscorable):
        return False
    if first.fault == "overloaded":
        return call.part != "http"  # whose retry policy has dealt with it
    return any(words in first.reason for words in OVERLOADED)
