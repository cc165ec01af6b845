"""The verifier pool. It runs in asyncio and in trio; `blocking.py` is for all other code.

Parts of a reward that wait for something, or that need a whole group, are asked first (`parts/`). Workers then compute
the other parts, one response at a time, and combine them (`timeouts.py`).
"""

from __future__ import annotations

import resource
from collections.abc import Callable, Collection, Sequence, Set
from contextlib import suppress
from functools import partial
from types import TracebackType

import anyio
from msgspec.structs import replace

from gvm_stream.config.rules.rewards import verifier_problem
from gvm_stream.config.verifier import MODEL_KINDS, VerifierSection, used_kinds
from gvm_stream.verify import scoring
from gvm_stream.verify.outages.errors import ErrorTracer
from gvm_stream.verify.outages.watch import OutageWatch
from gvm_stream.verify.parts.client import ServiceClient
from gvm_stream.verify.parts.gather import Gathering, parts_of
from gvm_stream.verify.parts.messages import PartCall, PartResult
from gvm_stream.verify.processes import Template
from gvm_stream.verify.reward.success import within_group
from gvm_stream.verify.stats import PoolStats as PoolStats
from gvm_stream.verify.timeouts import Workers
from gvm_stream.verify.verdict import CRASHED, Verdict, VerdictScored, VerifyItem

MIN_TRIALS = 4


def _ignore(index: int, verdict: Verdict) -> None:
    pass


class VerifierPool:
    """Judges responses in `settings.workers` processes. The pool is an asynchronous context manager, and all processes
    have ended when it is left. What they print goes to the file `log`."""

    def __init__(self, settings: VerifierSection, log: str = "") -> None:
        self.stats = PoolStats()
        self.outages = OutageWatch(settings.outage_s, self.stats)
        """State of the calls that wait for a reward which is down. `verify` and `verify_group` do not wait."""
        self.take_lists: tuple[str, ...] = ()
        """The parts that are functions of lists."""
        self.settings, self._template = settings, Template(settings, log)
        self._workers = Workers(settings, self._template, self.stats)
        self._services: dict[str, list[ServiceClient]] = {}
        self._kinds: set[str] = set()
        self.errors = ErrorTracer[tuple[VerifyItem, ...]](self.outages)
        self.trials = anyio.CapacityLimiter(MIN_TRIALS)
        """Limits the calls that trace errors, since each may get a worker of its own."""
        self._preparing = anyio.Lock()

    async def __aenter__(self) -> VerifierPool:
        """Start the processes. Raise ConfigError if a judge or a reward model cannot be had."""
        try:
            await self._prepare(set(used_kinds(self.settings)))
        except BaseException:
            await self.__aexit__(None, None, None)
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._workers.discard_idle()
        for service in {one for some in self._services.values() for one in some}:
            await service.close()
        await self._template.close()

    @property
    def concurrency(self) -> int:
        """Number of responses that can wait for a service at the same time."""
        return self.settings.concurrency * max(map(len, self._services.values()), default=0)

    @property
    def workers(self) -> int:
        """Number of responses that can be judged in workers at the same time."""
        return self._workers.count

    @property
    def is_quick(self) -> bool:
        """True if verdicts take hardly longer than their way to a worker, so that asking for many at once pays."""
        return self._workers.are_quick and not self._services

    async def verify(
        self, items: Sequence[VerifyItem], on_verdict: Callable[[int, Verdict], None] = _ignore
    ) -> list[Verdict]:
        """Return one verdict per item, in their order. If the verifier hangs or crashes, the verdict is unscorable.

        `on_verdict` is called with the index and the verdict of an item as soon as the verdict is known, because other
        items may take long. If the call is cancelled, the workers that judge these items are killed before it returns.
        """
        await self._prepare({item.kind for item in items if item.kind})
        if not self._services:
            return await self._workers.run(items, on_verdict)
        verdicts: list[Verdict] = [CRASHED] * len(items)

        async def verify_one(index: int) -> None:
            (verdicts[index],) = await self._verdicts([items[index]], ())
            on_verdict(index, verdicts[index])

        async with anyio.create_task_group() as tasks:
            for index in range(len(items)):
                tasks.start_soon(verify_one, index)
        return verdicts

    async def verify_group(
        self, items: Sequence[VerifyItem], comparing: Collection[str], *, evaluation: bool = False
    ) -> list[Verdict]:
        """Return the verdicts on all responses to one prompt, of which the parts `comparing` need the whole group. In
        an `evaluation`, being better than the others is no success."""
        await self._prepare({item.kind for item in items if item.kind})
        settings, verdicts = self.settings, await self._verdicts(items, {*comparing, *self.take_lists})
        if {*comparing}.isdisjoint(parts_of(settings, items[0].kind)):
            return verdicts
        complete = [not item.truncated or settings.overlong.mode == "score" for item in items]
        return within_group(settings, verdicts, comparing, complete, evaluation=evaluation)

    async def ask(self, call: PartCall) -> PartResult:
        """Return the verdicts of one part of the reward."""
        if not (services := self._services.get(call.part)):
            return await self._workers.ask(call)
        if call.part == "judge":  # equal responses go to the process that remembers them
            service = services[hash(frozenset(item.question + item.response for item in call.items)) % len(services)]
        else:
            service = min(services, key=lambda one: one.calls)
        result = await service.ask(call)
        self.stats.judge_calls += result.calls
        self.stats.judge_tokens += result.tokens
        return result

    async def _verdicts(self, items: Sequence[VerifyItem], together: Collection[str]) -> list[Verdict]:
        parts, gathering = parts_of(self.settings, items[0].kind), Gathering(self.settings, items, self.ask)
        apart, started = [part for part in parts if part in self._services or part in together], anyio.current_time()
        items = await gathering.run(apart, together)
        if apart == parts:  # only their sum is left
            verdicts = [scoring.judge(self.settings, item) for item in items]
            self.stats.verdicts += len(items)
            self.stats.seconds.append(anyio.current_time() - started)
        else:
            verdicts = await self._workers.run(items)
        share = gathering.judge_tokens / len(items)
        return [replace(one, judge_tokens=share) if isinstance(one, VerdictScored) else one for one in verdicts]

    async def _prepare(self, kinds: Set[str]) -> None:
        if kinds <= self._kinds:
            return
        async with self._preparing:
            if new := kinds - self._kinds:
                await self._start(new)
                self._kinds |= new

    async def _start(self, kinds: Set[str]) -> None:
        """Start the processes for further kinds of verifiers."""
        settings = self.settings
        _allow_open_files(1024 + 4 * self.workers * settings.concurrency)
        await self._template.prepare(kinds)
        await self._workers.discard_idle()
        greeting = await self._workers.add()
        self.take_lists = greeting.take_lists
        usable = {kind for kind in kinds & {"http", *MODEL_KINDS} if not verifier_problem(settings, [kind])}
        waiting = (usable - {"reward_model"}) | ({*greeting.asynchronous} - self._services.keys())
        for parts, count in ((waiting, settings.workers or 1), (usable & {"reward_model"}, 1)):
            make = partial(ServiceClient, settings, self._template, tuple(parts), self.stats, self._workers.ask)
            services = [make() for _ in range(count if parts else 0)]
            self._services |= dict.fromkeys(parts, services)
            for service in services:
                await service.start()
        self.trials.total_tokens = max(MIN_TRIALS, self.workers, self.concurrency)
        if self._services.keys() >= {*parts_of(settings)}:
            await self._workers.discard_idle()
        else:
            for _ in range(1, settings.workers):
                await self._workers.add()


def _allow_open_files(count: int) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= soft < count:
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (count if hard < 0 else min(count, hard), hard))
