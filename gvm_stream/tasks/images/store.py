"""The images of a run: a folder that has each file once, as it was given, under its id."""

from __future__ import annotations

from pathlib import Path

from gvm_stream.common.files import write_atomically
from gvm_stream.errors import DataError
from gvm_stream.models.vision.image_ids import image_ids, possible_ids

IMAGES = "images"
"""Name of the store in a run directory."""


class ImageStore:
    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def path(self, image: int) -> Path:
        name = f"{-image:08x}"
        return self.folder / name[:2] / name

    def paths(self, tokens: bytes) -> list[Path]:
        """Return the files of the images of a prompt."""
        return [self.path(image) for image in image_ids(tokens)]

    def add(self, content: bytes) -> int:
        """Store a file unless it is there, and return its id. A damaged copy is replaced."""
        for image in possible_ids(content):
            try:
                if self.read(image) == content:
                    return image
            except DataError:
                write_atomically(self.path(image), content)
                return image
        raise DataError(f"{self.folder} has too many images for another id")

    def read(self, image: int) -> bytes:
        """Return the content of a file. Raise DataError if it is missing or damaged."""
        path = self.path(image)
        try:
            content = path.read_bytes()
        except OSError as error:
            raise DataError(f"the stored image {path} cannot be read: {error.strerror}") from error
        if image not in possible_ids(content):
            raise DataError(f"the stored image {path} is damaged: its content does not match its name")
        return content
