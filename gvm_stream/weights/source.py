"""Gives a producer published weights as a local file, fetched from the learner's host if necessary."""

from __future__ import annotations

import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import trio

from gvm_stream.config import Config, StreamSection
from gvm_stream.errors import StreamError, WeightsError, WireError
from gvm_stream.weights.files import verify_weights
from gvm_stream.wire.codec import decode_from_weight_server, encode
from gvm_stream.wire.link import identity_of, new_epoch
from gvm_stream.wire.messages import WeightsInfo
from gvm_stream.wire.sockets import open_dealer
from gvm_stream.wire.weight_messages import ChunkRefused, ChunkRequest
from gvm_stream.wire.zmq_trio import ZmqSocket


class WeightsSource:
    """A host that does not see the learner's files fetches a copy from the learner's weight server."""

    def __init__(self, stream: StreamSection, name: str, folder: Path) -> None:
        self._stream, self._name, self._folder = stream, name, folder

    @asynccontextmanager
    async def local(self, info: WeightsInfo) -> AsyncIterator[Path]:
        """Yield the path of a local file with these weights, which has been checked and exists while the block runs.
        Raise WeightsError if the weights cannot be read or fetched, or do not match `info`."""
        path = Path(info.path)
        if not info.address or await trio.Path(path).exists():
            await trio.to_thread.run_sync(verify_weights, info, path)
            yield path
            return
        copy = self._folder / f"v{info.version:08d}.safetensors"
        try:
            try:
                await self._fetch(info, copy)
            except (OSError, WireError, StreamError) as error:
                raise WeightsError(f"weights of version {info.version} cannot be fetched to {copy}: {error}") from error
            await trio.to_thread.run_sync(verify_weights, info, copy)
            yield copy
        finally:
            copy.unlink(missing_ok=True)

    async def _fetch(self, info: WeightsInfo, copy: Path) -> None:
        """Write the weights to `copy`, chunk by chunk. Raise WeightsError if the server refuses, ends too early or is
        silent for `stream.silence_s`."""
        identity, key = identity_of("producer", self._name, new_epoch()), "stream.weights_address"
        with (
            open_dealer(info.address, key, self._stream, "producer", identity, "learner") as (raw, watch),
            ZmqSocket(raw) as socket,
            copy.open("wb") as file,
        ):
            while (offset := file.tell()) < info.size:
                chunk = await watch.unless_refused(partial(self._chunk, socket, info, offset))
                if not chunk:
                    raise WeightsError(
                        f"weights of version {info.version} end after {offset} bytes at {info.address}, expected "
                        f"{info.size}"
                    )
                await trio.to_thread.run_sync(file.write, chunk)

    async def _chunk(self, socket: ZmqSocket, info: WeightsInfo, offset: int) -> bytes:
        await socket.send([encode(ChunkRequest(version=info.version, offset=offset))])
        with trio.move_on_after(self._stream.silence_s):
            while True:
                answer = decode_from_weight_server(await socket.recv())
                if isinstance(answer, ChunkRefused):
                    raise WeightsError(f"weights of version {info.version} cannot be fetched: {answer.reason}")
                if (answer.version, answer.offset) == (info.version, offset):
                    return answer.data
        raise WeightsError(
            f"weights of version {info.version} cannot be fetched: {info.address} has been silent for "
            f"{self._stream.silence_s:g} s at byte {offset} of {info.size}"
        )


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
async def weights_source(config: Config, name: str) -> AsyncIterator[WeightsSource | AnnouncedFile]:
    """Yield the source of weights for the producer `name`, according to `producer.weights`."""
    with tempfile.TemporaryDirectory(prefix="gvm-weights-") as folder:
        source = WeightsSource(config.stream, name, Path(folder))
        if config.producer.weights == "nccl":
            yield AnnouncedFile(source, self_test=config.producer.self_test)
        else:
            yield source
