"""Gives a producer published weights as a local file, fetched from the learner's host if necessary."""

from __future__ import annotations

import functools
import logging
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager, closing
from pathlib import Path

import trio

from gvm_stream.config import Config, StreamSection
from gvm_stream.errors import WeightsError, WeightsGone
from gvm_stream.stream.protocol.messages import WeightsInfo
from gvm_stream.stream.weights.checksums import stamp, verify_weights
from gvm_stream.stream.weights.fetch import Base, Fetch
from gvm_stream.stream.weights.host_cache import HostCache, run_of
from gvm_stream.stream.weights.merger import Merger
from gvm_stream.stream.weights.transfer_times import TransferTimes

log = logging.getLogger(__name__)


class WeightsSource:
    """A host that does not see the learner's files fetches a copy from the learner's weight server.

    It shares the copy with the other processes of this host, and keeps it. Of the next version, the first that needs it
    fetches the adapter, what has changed, or everything: the fastest of these that gives the checksum.
    """

    def __init__(
        self,
        stream: StreamSection,
        name: str,
        root: str = "",
        merger: Merger | None = None,
        count: Callable[[str, int], None] = lambda form, size: None,
    ) -> None:
        """`root` is `producer.weights_cache`. `count` gets the form and the bytes of every transfer."""
        self._stream, self._name, self._root, self._merger, self._count = stream, name, root, merger, count
        self._cache: HostCache | None = None

    @asynccontextmanager
    async def local(self, info: WeightsInfo) -> AsyncIterator[Path]:
        """Yield the path of a local file with these weights, which has been checked and exists while the block runs.
        Raise WeightsError if the weights cannot be read or fetched, or do not match `info`."""
        path = Path(info.path)
        visible = await trio.to_thread.run_sync(os.path.exists, path)
        if not visible and not info.address and not await trio.to_thread.run_sync(os.access, path.parent, os.X_OK):
            raise WeightsGone(
                f"weights of version {info.version} at {path} cannot be read: No such file or directory; if this host "
                "does not see the learner's files, give the learner a stream.weights_address, or a "
                "learner.weights_dir that all producers can read"
            )
        if visible or not info.address:
            if not info.stamp or info.stamp != await trio.to_thread.run_sync(stamp, path):
                await trio.to_thread.run_sync(verify_weights, info, path)
            yield path
            return
        async with self._copy(info) as copy:
            yield copy

    def close(self) -> None:
        for part in (self._merger, self._cache):
            if part:
                part.close()
        self._cache = None

    @asynccontextmanager
    async def _copy(self, info: WeightsInfo) -> AsyncIterator[Path]:
        with ExitStack() as stack:
            try:
                cache = self._cache_for(info)
                async with cache.turn(self._stream.progress_s):
                    path = cache.path(info)
                    if fetched := not path.exists():
                        await self._fill(cache, info)
                    stack.enter_context(cache.holding(path))
                if not fetched and await _problem(info, path):  # outside the turn, so that all check at once
                    async with cache.turn(self._stream.progress_s):
                        if await _problem(info, path):
                            path.unlink(missing_ok=True)
                            await self._fill(cache, info)
                        stack.enter_context(cache.holding(path))
            except OSError as error:
                where = f'producer.weights_cache = "{self._root}"'
                raise WeightsError(f"weights of version {info.version} cannot be kept in {where}: {error}") from error
            yield path

    def _cache_for(self, info: WeightsInfo) -> HostCache:
        if self._cache and (self._cache.run != run_of(info) or not self._cache.exists()):  # of a learner that moved
            self._cache.close()
            self._cache = None
        self._cache = self._cache or HostCache(self._root, info)
        return self._cache

    async def _fill(self, cache: HostCache, info: WeightsInfo) -> None:
        partial, times = cache.folder / "partial", TransferTimes(cache.folder / "times.json")
        ways: dict[str, Callable[[WeightsInfo, Path], Awaitable[bool]]] = {}
        if info.adapter_size and self._merger:
            ways["adapter"] = self._merged
        if (base := cache.before(info.version)) and base.path.stat().st_size == info.size:
            ways["delta"] = functools.partial(self._patched, base=base)
        ways["whole"] = self._whole
        try:
            started = {}
            for form in times.order(list(ways)):
                if form != "adapter" or (self._merger and self._merger.running):  # its start is paid for only once
                    started[form] = trio.current_time()
                if await ways[form](info, partial):
                    break
            for form, at in started.items():  # a form that has failed took the time of those after it, too
                times.record(form, trio.current_time() - at)
            partial.replace(cache.path(info))
        finally:
            partial.unlink(missing_ok=True)

    async def _merged(self, info: WeightsInfo, target: Path) -> bool:
        assert self._merger
        adapter = target.with_name("adapter.safetensors")
        await trio.Path(adapter).unlink(missing_ok=True)  # a merger may have it mapped
        await self._fetch("adapter", Fetch(self._stream, self._name, info, adapter, adapter=True))
        try:
            await self._merger.merge(adapter, target)
        except WeightsError as error:
            log.warning("%s; from now on the merged weights are fetched", error)
            self._merger.close()
            self._merger = None
            return False
        if problem := await _problem(info, target):
            log.warning("with the adapter added to the base model here, %s; they are fetched", problem)
        return not problem

    async def _patched(self, info: WeightsInfo, target: Path, base: Base) -> bool:
        await self._fetch("delta", Fetch(self._stream, self._name, info, target, base))
        if problem := await _problem(info, target):
            log.warning("with the changes since version %d, %s; they are fetched whole", base.version, problem)
        return not problem

    async def _whole(self, info: WeightsInfo, target: Path) -> bool:
        await self._fetch("whole", Fetch(self._stream, self._name, info, target))
        await trio.to_thread.run_sync(verify_weights, info, target)
        return True

    async def _fetch(self, form: str, fetch: Fetch) -> None:
        try:
            await fetch.run()
        finally:
            self._count(form, fetch.received)


async def _problem(info: WeightsInfo, path: Path) -> str:
    try:
        await trio.to_thread.run_sync(verify_weights, info, path)
    except WeightsError as error:
        return str(error)
    return ""


class AnnouncedFile:
    """Provides the announced path for an engine that receives its weights by other means. Only the self-test reads a
    weights file, and only for the first weights."""

    def __init__(self, source: WeightsSource, *, self_test: bool) -> None:
        self._source, self._needed = source, self_test

    @asynccontextmanager
    async def local(self, info: WeightsInfo) -> AsyncIterator[Path]:
        if not self._needed:
            yield Path(info.path)
            return
        async with self._source.local(info) as path:
            yield path
        self._needed = False


@asynccontextmanager
async def weights_source(
    config: Config, name: str, count: Callable[[str, int], None] = lambda form, size: None
) -> AsyncIterator[WeightsSource | AnnouncedFile]:
    """Yield the source of weights for the producer `name`, according to `producer.weights`."""
    merger = Merger(config.model.source, config.model.dtype)
    with closing(WeightsSource(config.stream, name, config.producer.weights_cache, merger, count)) as source:
        if config.producer.weights == "nccl":
            yield AnnouncedFile(source, self_test=config.producer.self_test)
        else:
            yield source
