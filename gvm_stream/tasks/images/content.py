"""Reads the file that a cell or a part of a message stands for: bytes, a path, a URL or an object of Pillow."""

from __future__ import annotations

import base64
import errno
import os
import re
import time
from collections.abc import Mapping
from io import BytesIO
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from gvm_stream.common.credentials import hidden, url_secrets
from gvm_stream.common.files import INPUTS
from gvm_stream.models.vision.image_limits import MAX_BYTES, MAX_PIXELS, TOO_MANY_BYTES, TOO_MANY_PIXELS

MEMBERS = ("bytes", "image", "image_url", "url", "path")
"""Members in which an object has its image: those of `datasets`, transformers, Qwen and OpenAI."""
DOWNLOAD_S = 30
SIGNATURE = re.compile(rb"\xff\xd8\xff|\x89PNG|RIFF....WEBP|GIF8|BM....\0\0|II\*\0|MM\0\*", re.DOTALL)
BASE64_START = re.compile(r"[A-Za-z0-9+/]{48}")


def unwrapped(value: object) -> object:
    """Return the image itself, without the objects around it; None for an empty cell."""
    if isinstance(value, Mapping):
        return next((found for name in MEMBERS if (found := unwrapped(value.get(name))) is not None), None)
    if isinstance(value, str | Path):
        return str(value).strip() or None
    return None if isinstance(value, float) and value != value else value


def is_picture(value: object) -> bool:
    """Return whether a value is an image of Pillow, which need not be installed."""
    return any(kind.__module__ == "PIL.Image" for kind in type(value).__mro__)


def is_url(value: object) -> bool:
    return isinstance(value, str) and value[:8].lower().startswith(("http://", "https://"))


def is_base64(text: str) -> bool:
    """Return whether a text is an image file in base64, bare or as a `data:` URI."""
    if start := BASE64_START.match(text):
        return bool(SIGNATURE.match(base64.b64decode(start[0])))
    return text.startswith("data:image/")


def file_content(image: object, folder: Path, *, urls: bool) -> bytes:
    """Return the file of an `unwrapped` image. Raise ValueError with the end of a sentence about it."""
    if isinstance(image, bytes):
        return image
    if is_picture(image):
        return _saved(image)
    if not isinstance(image, str):
        raise ValueError(f"is of type {type(image).__name__}; expected a path, the bytes of a file or a PIL image")
    if image.startswith("data:") or is_base64(image):
        try:
            return base64.b64decode(image.split(",", 1)[-1])
        except ValueError:
            raise ValueError("is damaged: it is not in base64") from None
    if is_url(image):
        if not urls:
            raise ValueError("is a URL, which is fetched only with data.image_urls = true")
        return _download(image)
    return _read(os.path.expanduser(unquote(image[7:]) if image.startswith("file://") else image), folder)


def _read(name: str, folder: Path) -> bytes:
    """The rows that `train` writes to `INPUTS` name images of the run directory, or of the working directory."""
    folders = [folder, folder.parent, Path()] if folder.name == INPUTS else [folder, Path()]
    paths = (one / spelled for one in folders for spelled in (name, name.replace("\\", "/")))
    path = next(filter(os.path.exists, paths), folder / name)
    try:
        if path.stat().st_size > MAX_BYTES:
            raise ValueError(TOO_MANY_BYTES)
        if not path.is_file():
            raise ValueError("is no regular file")
        return path.read_bytes()
    except FileNotFoundError:
        looked = Path.cwd() if folder.name == INPUTS else folder.absolute()
        raise ValueError("does not exist" + f" in {looked}" * (not os.path.isabs(name))) from None
    except OSError as error:
        if error.errno == errno.ENAMETOOLONG:
            raise ValueError("is too long for a path, and is no image file in base64") from error
        raise ValueError(f"cannot be read: {error.strerror}") from error


def _download(url: str) -> bytes:
    from http.client import HTTPException

    from gvm_stream.common.http_replies import open_url

    content, deadline = bytearray(), time.monotonic() + DOWNLOAD_S
    try:
        with open_url(url, DOWNLOAD_S) as response:
            while len(content) <= MAX_BYTES and (piece := response.read1(1 << 20)):
                content += piece
                if time.monotonic() > deadline:
                    raise TimeoutError(f"it takes more than {DOWNLOAD_S} s")
    except (OSError, ValueError, HTTPException) as error:
        raise ValueError(f"cannot be fetched: {hidden(str(error), *url_secrets(url))}") from error
    return bytes(content)


def _saved(picture: Any) -> bytes:  # noqa: ANN401
    """Return a picture as a file without loss. Once it is loaded, it may differ from the file that it came from."""
    if getattr(picture, "tile", None) and os.path.isfile(picture.filename) and not picture.tell():
        return _read(picture.filename, Path())
    if picture.width * picture.height > MAX_PIXELS:
        raise ValueError(TOO_MANY_PIXELS)
    try:
        kept = picture if picture.mode.startswith(("1", "L", "P", "RGB", "I", "F")) else picture.convert("RGB")
        kind = "PNG" if kept.mode in ("1", "L", "LA", "P", "RGB", "RGBA", "I;16") else "TIFF"
        kept.save(file := BytesIO(), kind, exif=picture.getexif(), compress_level=1)
    except Exception as error:  # Pillow's decoders raise errors of many types
        raise ValueError(f"is damaged: {error}") from error
    return file.getvalue()
