"""Small copies of the images of prompts, embedded in a page."""

from __future__ import annotations

from base64 import b64encode
from io import BytesIO
from pathlib import Path

from markupsafe import Markup

SIZE = (128, 128)


def thumbnail(path: str) -> Markup:
    """Return an `img` element; nothing if the file cannot be read or Pillow is not installed."""
    try:
        from gvm_stream.models.vision.image_decoding import decode_image

        picture = decode_image(Path(path).read_bytes())
    except (ImportError, OSError, ValueError):
        return Markup()
    picture.thumbnail(SIZE)
    picture.save(file := BytesIO(), "JPEG", comment=b"")
    element = Markup('<img src="data:image/jpeg;base64,{}" alt="image {}">')
    return element.format(b64encode(file.getvalue()).decode(), Path(path).name)
