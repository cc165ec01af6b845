"""Decodes an image file to the picture that a person sees.

That is its first frame, upright by EXIF, in 8-bit RGB, on white where it is transparent. Colour profiles are not
applied.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from io import BytesIO

import numpy as np
from PIL import ExifTags, Image, ImageOps, UnidentifiedImageError

from gvm_stream.models.vision.image_limits import (
    FORMATS,
    MAX_BYTES,
    MAX_PIXELS,
    MAX_SIDE,
    TOO_MANY_BYTES,
    TOO_MANY_PIXELS,
)

SIDEWAYS = (5, 6, 7, 8)
"""EXIF orientations that swap width and height."""


def decode_image(content: bytes) -> Image.Image:
    """Return the picture upright and in RGB, with white behind transparent parts. Raise ValueError with the reason."""
    picture = _open(content)
    with _decoding():
        ImageOps.exif_transpose(picture, in_place=True)
        if picture.mode.startswith(("I", "F")):
            picture = _eight_bits(picture)
        if not picture.has_transparency_data:
            return picture.convert("RGB")
        return Image.alpha_composite(Image.new("RGBA", picture.size, "white"), picture.convert("RGBA")).convert("RGB")


def upright_image(content: bytes) -> Image.Image:
    """Return the picture upright, with its own mode and values, as `datasets` does."""
    picture = _open(content)
    with _decoding():
        return ImageOps.exif_transpose(picture)


def image_size(content: bytes) -> tuple[int, int]:
    """Return the size of `decode_image(content)` or raise its error, for a photo in far less time and memory."""
    picture = _open(content)
    width, height = picture.size
    with _decoding():
        if picture.draft(None, (1, 1)):  # a JPEG file is read to its end, at an eighth of the size
            sideways = picture.getexif().get(ExifTags.Base.Orientation) in SIDEWAYS
            ImageOps.exif_transpose(picture, in_place=True)
            return (height, width) if sideways else (width, height)
    return decode_image(content).size


def _open(content: bytes) -> Image.Image:
    """Read no more than the header."""
    if len(content) > MAX_BYTES:
        raise ValueError(TOO_MANY_BYTES)
    with _decoding():
        picture = Image.open(BytesIO(content), formats=FORMATS)
    if picture.width * picture.height > MAX_PIXELS or max(picture.size) > MAX_SIDE:
        raise ValueError(TOO_MANY_PIXELS)
    return picture


def _eight_bits(picture: Image.Image) -> Image.Image:
    """Scale grey values, which Pillow would clip at 255. Those of 32 bits have no fixed white, so it is guessed."""
    values = np.nan_to_num(np.array(picture, np.float32), copy=False)
    brightest, whites = float(values.max()), (65535,) if picture.mode.startswith("I;16") else (1, 255, 65535)
    values *= 255 / next((white for white in whites if white >= brightest), brightest)
    return Image.fromarray(values.clip(0, 255).round().astype(np.uint8))


@contextmanager
def _decoding() -> Iterator[None]:
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    except UnidentifiedImageError:
        raise ValueError(f"is damaged or in another format than {', '.join(FORMATS)}") from None
    except Image.DecompressionBombError:
        raise ValueError(TOO_MANY_PIXELS) from None
    except MemoryError:
        raise ValueError("needs more memory than there is") from None
    except Exception as error:  # Pillow's decoders raise errors of many types
        raise ValueError(f"is damaged: {error}") from error
