"""Marks: how an image stands in the text of a message while a row is read. No text that a row holds is one."""

from __future__ import annotations

import re
import uuid
from pathlib import Path

from gvm_stream.tasks.images.store import IMAGES, ImageStore

SHOWN = f"[image {IMAGES}/"
"""Prefix of an image in a `readable` text."""
_NONCE = uuid.uuid4().hex
MARK = re.compile(rf"(<{_NONCE} -\d+ \d+ \d+>)")


def mark(image: int, size: tuple[int, int]) -> str:
    return f"<{_NONCE} {image} {size[0]} {size[1]}>"


def read_mark(text: str) -> tuple[int, tuple[int, int]]:
    """Return the id and the size of the image."""
    image, width, height = map(int, text[:-1].split()[1:])
    return image, (width, height)


def stored_path(image: int) -> str:
    """Return the path of an image within the run directory."""
    return str(ImageStore(Path(IMAGES)).path(image))


def readable(text: str) -> str:
    return MARK.sub(lambda found: f"[image {stored_path(read_mark(found[0])[0])}]", text)


def split_marks(text: str) -> list[str]:
    """Return the marks and the texts between them, in order."""
    return [piece for piece in MARK.split(text) if piece] or [""]


def as_parts(text: str) -> list[dict[str, str]]:
    """Return the content of a message as the chat template of a processor takes it."""
    return [{"type": "image"} if MARK.match(piece) else {"type": "text", "text": piece} for piece in split_marks(text)]
