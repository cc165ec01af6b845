"""Encodes and decodes the messages between the verifier pool and its processes. A frame is 4 bytes with the length of
its content, big-endian, and the content as msgpack."""

from __future__ import annotations

from typing import Protocol

import msgspec

from gvm_stream.common.credentials import has_secret, map_texts, without_values

READY = b"ready\n"
"""Bytes that a template process writes when it is ready to give out workers."""
HEADER = 4


class Readable(Protocol):
    def read(self, size: int, /) -> bytes | None: ...


def frame(message: object) -> bytes:
    content = msgspec.msgpack.encode(message)
    return len(content).to_bytes(HEADER, "big") + content


def frame_without_secrets(message: object, *others: str) -> bytes:
    """Return the frame of a message from the user's code, whose texts may quote a secret, or one of `others`."""
    if not has_secret(whole := frame(message), *others):
        return whole
    return frame(map_texts(lambda text: without_values(text, *others), msgspec.msgpack.decode(whole[HEADER:])))


def content_length(header: bytes) -> int:
    return int.from_bytes(header, "big")


def split_frames(received: bytes) -> tuple[list[bytes], bytes]:
    """Return the contents of the complete frames at the start of `received`, and the remaining bytes."""
    contents = []
    while len(received) >= HEADER and len(received) >= (end := HEADER + content_length(received[:HEADER])):
        contents.append(received[HEADER:end])
        received = received[end:]
    return contents, received


def read_frame(stream: Readable) -> bytes | None:
    """Return the content of the next frame of a blocking stream, or None at its end."""
    header = _read(stream, HEADER)
    return _read(stream, content_length(header)) if len(header) == HEADER else None


def _read(stream: Readable, size: int) -> bytes:
    """Read `size` bytes, or fewer at the end. One read of an unbuffered stream returns only what the pipe holds."""
    content = b""
    while len(content) < size and (more := stream.read(size - len(content))):
        content += more
    return content
