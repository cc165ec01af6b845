"""Fetches a file from the learner's weight server, several chunks at a time."""

from __future__ import annotations

import os
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

import trio

from gvm_stream.config import StreamSection
from gvm_stream.errors import StreamError, WeightsError, WeightsGone, WireError
from gvm_stream.stream.protocol.codec import decode_from_weight_server, encode
from gvm_stream.stream.protocol.link import identity_of, new_epoch
from gvm_stream.stream.protocol.messages import WeightsInfo
from gvm_stream.stream.protocol.sockets import open_dealer
from gvm_stream.stream.protocol.weight_messages import Chunk, ChunkRefused, ChunkRequest
from gvm_stream.stream.protocol.zmq_trio import ZmqSocket
from gvm_stream.stream.weights.delta import CHUNK_BYTES, patch

CONNECTIONS = 4
"""Number of chunks under way, so that reading, encoding, sending and writing overlap."""


class Base(NamedTuple):
    """An earlier version that this host has."""

    version: int
    path: Path


@dataclass
class Fetch:
    """One transfer of the weights that `info` announces, or of their `adapter`, into `target`. With a `base`, the
    server sends only what differs from it."""

    stream: StreamSection
    name: str
    info: WeightsInfo
    target: Path
    base: Base | None = None
    adapter: bool = False
    received: int = 0
    """Number of bytes received."""

    @property
    def _size(self) -> int:
        return self.info.adapter_size if self.adapter else self.info.size

    async def run(self) -> None:
        """Raise WeightsError if the server refuses, ends too early or is silent for `stream.silence_s`, or if the file
        cannot be written. The result is not checked."""
        offsets = range(0, self._size, CHUNK_BYTES)
        problem: BaseException | None = None
        try:
            with self.target.open("wb") as file:
                await self._chunks(offsets[:1], file.fileno())  # alone, so that a refusal is met once
                async with trio.open_nursery() as nursery:
                    for first in range(1, min(len(offsets), 1 + CONNECTIONS)):
                        nursery.start_soon(self._chunks, offsets[first::CONNECTIONS], file.fileno())
        except* (WeightsError, OSError, WireError, StreamError) as errors:
            problem = errors.exceptions[0]
        if isinstance(problem, WeightsError):
            raise problem
        if problem:
            raise WeightsError(f"{self._label} cannot be fetched to {self.target}: {problem}") from problem

    @property
    def _label(self) -> str:
        return f"weights of version {self.info.version}"

    async def _chunks(self, offsets: range, descriptor: int) -> None:
        identity, key = identity_of("producer", self.name, new_epoch()), "stream.weights_address"
        with (
            open_dealer(self.info.address, key, self.stream, "producer", identity, "learner") as (raw, watch),
            ZmqSocket(raw) as socket,
        ):
            buffer = memoryview(bytearray(CHUNK_BYTES if self.base else 0))
            for offset in offsets:
                chunk = await watch.unless_refused(partial(self._chunk, socket, offset))
                self.received += len(chunk.data)
                await trio.to_thread.run_sync(self._write, chunk, descriptor, buffer)

    async def _chunk(self, socket: ZmqSocket, offset: int) -> Chunk:
        version, base = self.info.version, self.base.version if self.base else None
        request = ChunkRequest(version=version, offset=offset, base=base, adapter=self.adapter)
        await socket.send([encode(request)])
        with trio.move_on_after(self.stream.silence_s):
            while True:
                answer = decode_from_weight_server(await socket.recv())
                if isinstance(answer, ChunkRefused):
                    raise WeightsGone(f"{self._label} cannot be fetched: {answer.reason}")
                if (answer.version, answer.offset) == (version, offset):
                    return answer
        raise WeightsError(
            f"{self._label} cannot be fetched: {self.info.address} has been silent for {self.stream.silence_s:g} s at "
            f"byte {offset} of {self._size}"
        )

    def _write(self, chunk: Chunk, descriptor: int, buffer: memoryview) -> None:
        data = memoryview(chunk.data)
        if chunk.delta and self.base:
            with self.base.path.open("rb") as old:
                old.seek(chunk.offset)
                data = buffer[: old.readinto(buffer)]
            patch(data, chunk.data)
        if (end := chunk.offset + len(data)) < min(chunk.offset + CHUNK_BYTES, self._size):
            raise WeightsError(f"{self._label} end after {end} bytes at {self.info.address}, expected {self._size}")
        left = data
        while left:  # a full disk takes a part, and refuses the rest
            left = left[os.pwrite(descriptor, left, end - len(left)) :]
