"""Sends the images of a run to producers and learner ranks on other hosts. It keeps no state, so no hello is needed.

Images that are not part of a prompt reach a reward only on hosts that can read the allocator's `run.dir`.
"""

from __future__ import annotations

from contextlib import suppress
from hashlib import blake2b, file_digest

import trio

from gvm_stream.stream.protocol.codec import encode
from gvm_stream.stream.protocol.messages import ImageChunk, ImageRequest, Refused
from gvm_stream.stream.protocol.zmq_trio import ZmqSocket
from gvm_stream.tasks.images.store import ImageStore

CHUNK_BYTES = 1000 << 10
"""Size of a chunk, which fits into the smallest `stream.max_message_mib`."""
MAX_WAITING = 4096


class ImageServer:
    def __init__(self, store: ImageStore, socket: ZmqSocket) -> None:
        self._store, self._socket = store, socket
        self._queue, self._requests = trio.open_memory_channel[tuple[bytes, ImageRequest]](MAX_WAITING)

    def put(self, identity: bytes, request: ImageRequest) -> None:
        with suppress(trio.WouldBlock):  # the peer asks again
            self._queue.send_nowait((identity, request))

    async def run(self) -> None:
        async for identity, request in self._requests:
            answer = await trio.to_thread.run_sync(self._answer, identity, request, abandon_on_cancel=True)
            self._socket.try_send([identity, encode(answer)])

    def _answer(self, identity: bytes, request: ImageRequest) -> ImageChunk | Refused:
        if not identity.startswith((b"producer/", b"learner/")):
            return Refused(reason="only producers and the learner get images")
        if not 0 <= request.offset < 2**31:
            return Refused(reason=f"no image has the offset {request.offset}")
        path = self._store.path(request.image)
        try:
            with path.open("rb") as file:
                if request.digest and not request.offset and file_digest(file, blake2b).digest() == request.digest:
                    return ImageChunk(offset=0, data=b"", last=True, unchanged=True)
                file.seek(request.offset)
                data = file.read(CHUNK_BYTES)
        except OSError as error:
            return Refused(reason=f"{path} cannot be read: {error.strerror}")
        return ImageChunk(offset=request.offset, data=data, last=len(data) < CHUNK_BYTES)
