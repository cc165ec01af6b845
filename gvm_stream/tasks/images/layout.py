"""Location of a row's images: a column, or the parts of its messages."""

from __future__ import annotations

import ast
import os
import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeGuard

import numpy as np

from gvm_stream.config import DataSection
from gvm_stream.tasks.data.json_files import Row
from gvm_stream.tasks.images.content import SIGNATURE, is_base64, is_picture, is_url, unwrapped

COLUMNS = ("images", "image")
IMAGE_PARTS = ("image", "image_url", "input_image")
MAX_LIST_CHARACTERS = 1 << 16
ENDING = re.compile(r"\.(jpe?g|png|webp|gif|bmp|tiff?|heic|avif)$", re.IGNORECASE)


def image_columns(row: Row, data: DataSection) -> list[str]:
    """Return the columns for images. The first that is not empty counts."""
    if data.image_column:
        return [data.image_column]
    return [name for usual in COLUMNS for name in row if name.lower() == usual]


def images_in(value: object) -> list[object]:
    """Return the images of a cell. A table has a list as the text that JSON or Python writes for it."""
    if isinstance(value, str) and value.startswith("[") and len(value) <= MAX_LIST_CHARACTERS:
        with suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
            value = ast.literal_eval(value)
    found = map(unwrapped, value if isinstance(value, list) else [value])
    return [image for image in found if image is not None]


def parts_of(message: object) -> list[object]:
    content = message.get("content") if isinstance(message, Mapping) else None
    return content if isinstance(content, list) else []


def is_image_part(part: object) -> bool:
    return isinstance(part, Mapping) and part.get("type") in IMAGE_PARTS


def image_parts(prompt: object) -> list[object]:
    messages = prompt if isinstance(prompt, list) else []
    return [part for message in messages for part in parts_of(message) if is_image_part(part)]


def is_image_object(value: object) -> bool:
    """Return whether a value is an image other than by a plain path or URL."""
    if isinstance(value, Mapping):
        if not ("bytes" in value and value.keys() <= {"bytes", "path"}):
            return False
        return value["bytes"] is None or is_image_object(value["bytes"])
    if isinstance(value, bytes):
        return bool(SIGNATURE.match(value))
    return is_base64(value) if isinstance(value, str) else is_picture(value)


def map_images(convert: Callable[[object], object], value: object) -> Any:  # noqa: ANN401
    """Return a value with every image object in it `unwrapped` and converted."""
    if is_image_object(value):
        return None if (image := unwrapped(value)) is None else convert(image)
    if isinstance(value, Mapping):
        return {name: map_images(convert, member) for name, member in value.items()}
    return [map_images(convert, member) for member in value] if _is_list(value) else value


def holds_images(column: str, value: object, folder: Path) -> bool:
    """Return whether a cell looks like images. A file name does if the file is in `folder`, or the column says so."""
    if any(map(is_image_object, value if _is_list(value) else [value])):
        return True
    names = [image for image in images_in(value) if isinstance(image, str)]
    if column.lower() in COLUMNS:
        return any(ENDING.search(name) or is_url(name) or os.path.isfile(folder / name) for name in names)
    return any(ENDING.search(name) and ("image" in column.lower() or os.path.isfile(folder / name)) for name in names)


def folder_of(source: str) -> Path:
    """Return the folder of a file, of a pattern for files, or of a saved data set."""
    return next(filter(os.path.isdir, (Path(source), *Path(source).parents)), Path())


def _is_list(value: object) -> TypeGuard[Iterable[object]]:
    return isinstance(value, list | tuple) or (isinstance(value, np.ndarray) and value.dtype == object)
