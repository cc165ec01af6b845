"""`python -m gvm_stream.stream.weights.server FOLDER STREAM`: serves published weights to producers on other hosts.

The learner starts it as a separate process, so that large reads disturb neither the learner nor the allocator. The
files do not change after they have been announced, so a chunk is the bytes at an offset, or their difference from an
earlier version. STREAM is the [stream] section of the configuration as JSON. If there are keys, the server uses the
learner's key and accepts only producers.
"""

from __future__ import annotations

import sys
import threading
from functools import partial
from pathlib import Path

import msgspec
import trio
from cachetools import LRUCache, cached

from gvm_stream.common.processes.system import keep_freed_memory
from gvm_stream.config import StreamSection
from gvm_stream.errors import WireError
from gvm_stream.stream.protocol.codec import decode_to_weight_server, encode
from gvm_stream.stream.protocol.messages import Message
from gvm_stream.stream.protocol.weight_messages import Chunk, ChunkRefused, ChunkRequest
from gvm_stream.stream.protocol.zmq_trio import ZmqSocket
from gvm_stream.stream.weights.checksums import published_path, read_chunk
from gvm_stream.stream.weights.delta import CHUNK_BYTES, encode_delta
from gvm_stream.stream.weights.sidecar import run_sidecar

THREADS = 8
"""Number of chunks that are read and encoded at a time."""
CACHE_BYTES = 1 << 30
"""Size of the deltas that are kept for the other hosts: a few versions of 7 billion parameters."""


def answer(folder: Path, request: ChunkRequest) -> Message:
    """Return the requested bytes, as a delta if that pays, or a refusal if they cannot be read."""
    version, offset = request.version, request.offset
    try:
        if (
            request.base is not None
            and not request.adapter
            and (delta := _delta(folder, request.base, version, offset))
        ):
            return Chunk(version=version, offset=offset, data=delta, delta=True)
        data = read_chunk(published_path(folder, version, adapter=request.adapter), offset)
        return Chunk(version=version, offset=offset, data=data)
    except (OSError, ValueError, OverflowError) as error:  # the last two: an invalid offset
        return ChunkRefused(version=version, reason=f"they are not there any more ({error})")


@cached(LRUCache(CACHE_BYTES, lambda delta: 1024 + len(delta)), condition=threading.Condition())
def _delta(folder: Path, base: int, version: int, offset: int) -> bytes:
    """Return a delta, which is computed once however many hosts ask for it, or nothing if there is none that pays."""
    try:
        old = read_chunk(published_path(folder, base), offset)
    except FileNotFoundError:
        return b""
    new = read_chunk(published_path(folder, version), offset)
    return encode_delta(old, new) or b""


async def serve(folder: Path, socket: ZmqSocket) -> None:
    async def work() -> None:
        while True:
            ((identity, content),) = await socket.recv_requests(1)
            try:
                request = decode_to_weight_server(content)
            except WireError:
                continue  # the sender does not speak this protocol, so it would not understand an answer
            reply = await trio.to_thread.run_sync(answer, folder, request)
            socket.try_send([identity, encode(reply)])

    async with trio.open_nursery() as nursery:
        for _ in range(THREADS):
            nursery.start_soon(work)


def main() -> int:
    keep_freed_memory(4 * THREADS * CHUNK_BYTES)
    folder, section = sys.argv[1:]
    stream = msgspec.json.decode(section, type=StreamSection)
    return run_sidecar(
        "weights", stream.weights_address, "stream.weights_address", stream, partial(serve, Path(folder))
    )


if __name__ == "__main__":
    sys.exit(main())
