"""The images of a run, as its producers and its learner get them: from `run.dir`, or else from the allocator."""

from __future__ import annotations

import json
import secrets
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from hashlib import blake2b
from pathlib import Path
from typing import Any

import zmq

from gvm_stream.common.files import write_atomically
from gvm_stream.config import Config
from gvm_stream.errors import DataError, StreamError
from gvm_stream.models.vision.image_ids import possible_ids
from gvm_stream.models.vision.processor import PromptImages
from gvm_stream.stream.protocol.codec import decode_to_peer, encode
from gvm_stream.stream.protocol.handshake import HandshakeWatch
from gvm_stream.stream.protocol.local_address import located
from gvm_stream.stream.protocol.messages import ImageChunk, ImageRequest, Refused, Role
from gvm_stream.stream.protocol.sockets import open_dealer
from gvm_stream.tasks.images.store import IMAGES, ImageStore
from gvm_stream.verify.reward.columns import TAG, image_reference

_fetchers: list[ImageFetcher] = []


def run_images(config: Config) -> PromptImages | None:
    """Return the images of the run; None if it has none. Only within `fetching_images` is the allocator asked."""
    if not config.data.images:
        return None
    source = _fetchers[-1] if _fetchers else ImageStore(Path(config.run.dir) / IMAGES)
    return PromptImages(config.model.source, config.data.processor_kwargs, source.read)


def with_local_images(config: Config, columns: str, tokens: bytes) -> str:
    """Return the columns of a row with the paths that the images of its prompt have in this `run.dir`."""
    if not (config.data.images and columns):
        return columns
    paths = {path.name: str(path.absolute()) for path in ImageStore(Path(config.run.dir) / IMAGES).paths(tokens)}

    def local(found: dict[str, Any]) -> object:
        path = found.get(TAG) == "image" and paths.get(Path(found["value"]).name)
        return image_reference(path) if path else found

    return json.dumps(json.loads(columns, object_hook=local))


@contextmanager
def fetching_images(config: Config, role: Role) -> Iterator[None]:
    """Let all threads of this process fetch the images that they lack, with the key of `role`."""
    _fetchers.append(ImageFetcher(config, role))
    try:
        yield
    finally:
        _fetchers.pop().stopping = True


def stop_fetching() -> None:
    """Wait no longer for a silent allocator, since this process is to end. A signal handler may call this."""
    for fetcher in _fetchers:
        fetcher.stopping = True


class ImageFetcher:
    def __init__(self, config: Config, role: Role) -> None:
        self._stream, self._role, self._run = located(config.stream, config.run.dir), role, Path(config.run.dir)
        self._store, self._lock = ImageStore(self._run / IMAGES), threading.Lock()
        self._confirmed: set[int] = set()
        """Images known to be those of this run. Another run may have left another file with the same id."""
        self.stopping = False

    def read(self, image: int) -> bytes:
        """Return the file of an image. Raise DataError if the allocator has no intact one, and StreamError if it
        refuses this process or is silent for `stream.progress_s`."""
        with self._lock:
            stored = b""
            with suppress(DataError):
                stored = self._store.read(image)
                if image in self._confirmed or (self._run / "prompts.msgpack").exists():  # the allocator's own folder
                    return stored
            if (content := self._fetch(image, stored)) != stored:
                write_atomically(self._store.path(image), content)
            self._confirmed.add(image)
            return content

    def _fetch(self, image: int, stored: bytes) -> bytes:
        stream, identity = self._stream, f"{self._role}/images/{secrets.token_hex(8)}".encode()
        content, digest = bytearray(), stored and blake2b(stored).digest()
        with open_dealer(stream.address, "stream.address", stream, self._role, identity) as (socket, watch):
            while True:
                chunk = self._ask(socket, watch, ImageRequest(image=image, offset=len(content), digest=digest))
                if chunk.unchanged:
                    return stored
                content += chunk.data
                if chunk.last:
                    break
        if image not in possible_ids(whole := bytes(content)):
            raise DataError(f"image {-image:08x} of the allocator is damaged: its content does not match its name")
        return whole

    def _ask(self, socket: zmq.Socket[bytes], watch: HandshakeWatch, request: ImageRequest) -> ImageChunk:
        """Repeat a request until it is answered, since the allocator may have been restarted."""
        stream, since, name = self._stream, time.monotonic(), f"image {-request.image:08x}"
        while True:
            with suppress(zmq.Again):  # the key has been refused, as `watch` will say
                socket.send(encode(request), zmq.DONTWAIT)
            while socket.poll(int(1000 * stream.silence_s / 3)):
                match decode_to_peer(socket.recv_multipart()):
                    case ImageChunk(offset=request.offset) as chunk:
                        return chunk
                    case Refused(reason=reason):
                        raise DataError(f"the allocator at {stream.address} does not send {name}: {reason}")
            watch.check()
            if (waited := time.monotonic() - since) >= stream.progress_s or self.stopping:
                raise StreamError(f"the allocator at {stream.address} has not sent {name} within {waited:.0f} s")
