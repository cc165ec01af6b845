"""`python -m gvm_stream.weights.server FOLDER STREAM`: serves published weights to producers on other hosts.

The learner starts it as a separate process, so that large reads disturb neither the learner nor the allocator. The
files do not change after they have been announced, so a chunk is simply the bytes at an offset. STREAM is the [stream]
section of the configuration as JSON. If there are keys, the server uses the learner's key and accepts only producers.
"""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path

import msgspec
import trio

from gvm_stream.config import StreamSection
from gvm_stream.errors import WireError
from gvm_stream.weights.sidecar import run_sidecar
from gvm_stream.wire.codec import decode_to_weight_server, encode
from gvm_stream.wire.messages import Message
from gvm_stream.wire.weight_messages import Chunk, ChunkRefused, ChunkRequest
from gvm_stream.wire.zmq_trio import ZmqSocket

CHUNK_BYTES = 4 << 20


def answer(folder: Path, request: ChunkRequest) -> Message:
    """Return the requested bytes, or a refusal if they cannot be read."""
    try:
        with (folder / f"v{request.version:08d}.safetensors").open("rb") as file:
            file.seek(request.offset)
            return Chunk(version=request.version, offset=request.offset, data=file.read(CHUNK_BYTES))
    except (OSError, ValueError, OverflowError) as error:  # the last two: an invalid offset
        return ChunkRefused(version=request.version, reason=f"they are not there any more ({error})")


async def serve(folder: Path, socket: ZmqSocket) -> None:
    while True:
        ((identity, content),) = await socket.recv_requests(1)
        try:
            request = decode_to_weight_server(content)
        except WireError:
            continue  # the sender does not speak this protocol, so it would not understand an answer
        reply = await trio.to_thread.run_sync(answer, folder, request)
        socket.try_send([identity, encode(reply)])


def main() -> int:
    folder, section = sys.argv[1:]
    stream = msgspec.json.decode(section, type=StreamSection)
    return run_sidecar(
        "weights", stream.weights_address, "stream.weights_address", stream, partial(serve, Path(folder))
    )


if __name__ == "__main__":
    sys.exit(main())
