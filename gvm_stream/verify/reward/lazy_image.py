"""A PIL image that is read when it is first used. A reward function that ignores it pays nothing, and needs no file."""

from __future__ import annotations

from pathlib import Path

from PIL import Image

from gvm_stream.models.vision.image_decoding import upright_image


class LazyImage(Image.Image):
    def __init__(self, filename: str) -> None:
        self.filename = filename

    def __getattr__(self, name: str) -> object:
        if vars(self).keys() == {"filename"}:
            vars(self).update(vars(upright_image(Path(self.filename).read_bytes())))
        return object.__getattribute__(self, name)
