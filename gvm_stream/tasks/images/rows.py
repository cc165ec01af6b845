"""Checks and stores the images of a row, and puts their marks into its prompt."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from gvm_stream.common.credentials import hidden
from gvm_stream.config import DataSection
from gvm_stream.config.data import Split
from gvm_stream.models.vision.image_ids import possible_ids
from gvm_stream.models.vision.image_limits import MAX_IMAGES
from gvm_stream.tasks.data.columns import cell
from gvm_stream.tasks.data.messages import content_of, with_content
from gvm_stream.tasks.data.row_check import Message, Problem, read_question
from gvm_stream.tasks.data.sources import RawRow
from gvm_stream.tasks.images.content import file_content, is_base64, unwrapped
from gvm_stream.tasks.images.layout import (
    folder_of,
    holds_images,
    image_columns,
    image_parts,
    images_in,
    is_image_part,
    map_images,
    parts_of,
)
from gvm_stream.tasks.images.marks import MARK, as_parts, mark, stored_path
from gvm_stream.tasks.images.store import ImageStore
from gvm_stream.verify.reward.columns import image_reference

PLACEHOLDER = "<image>"
"""The place of an image in the layouts of verl and LLaVA, whatever the model."""
_unstored: dict[int, int] = {}
"""Ids that were given out without a store, each with a second hash, so that no two files get the same."""


def read_with_images(
    row: RawRow, data: DataSection, split: Split, store: ImageStore | None
) -> tuple[tuple[Message, ...], RawRow] | Problem:
    """Like `read_question`, with a mark for each image. Without a store, the images are only checked."""
    images = next(filter(None, (images_in(cell(row.columns, name)) for name in image_columns(row.columns, data))), [])
    if own := [unwrapped(part) for part in image_parts(None if data.prompt_template else row.prompt)]:
        if (empty := own.count(None)) and empty != len(images):
            return Problem("image_count", f"the row has {len(images)} images for {empty} empty image parts")
        images = [images.pop(0) if image is None else image for image in own]
    if len(images) > MAX_IMAGES:
        return Problem("image_count", f"the row has {len(images):,} images, and may have up to {MAX_IMAGES}")
    marks = []
    for number, image in enumerate(images, 1):
        try:
            marks.append(_mark(_content(image, data, split), store))
        except ValueError as error:
            name = repr(hidden(image)[:200]) if isinstance(image, str) and not is_base64(image) else number
            return Problem("unreadable_image", f"image {name} {error}")
    left = iter(marks)
    if isinstance(row.prompt, list) and not data.prompt_template:
        row = row._replace(prompt=[_joined(message, left) for message in row.prompt])
    places = dict.fromkeys(image_columns(row.columns, data), PLACEHOLDER * len(marks))  # for data.prompt_template
    read = read_question(row._replace(columns={**row.columns, **places}), data)
    if isinstance(read, Problem):
        return read
    if not marks and (problem := _lost_image(row, read[0], data, split)):
        return Problem("image_count", problem)
    messages = _placed(read[0], list(left))
    return messages if isinstance(messages, Problem) else (messages, read[1]._replace(columns=row.columns))


def for_functions(messages: Sequence[Message], given: object) -> object:
    """Return a conversation for reward functions: without its images, and in parts if the row has `given` it so."""
    parts = isinstance(given, list) and any(map(parts_of, given))
    return [with_content(as_parts if parts else partial(MARK.sub, ""), one) for one in messages]


def by_reference(data: DataSection, split: Split, store: ImageStore | None) -> Callable[[object], object]:
    """Return a function that replaces the image objects in a cell by references to stored files, or else by None."""

    def reference(image: object) -> object:
        try:
            found = _id(_content(image, data, split), store)
        except ValueError:
            return None
        return image_reference(str(store.path(found).absolute()) if store else stored_path(found))

    return partial(map_images, reference)


def _lost_image(row: RawRow, messages: Sequence[Message], data: DataSection, split: Split) -> str:
    """Return what shows that a row without images was meant to have some, or an empty string."""
    folder, texts = folder_of(getattr(data, split)), (data.prompt_column, data.answer_column)
    for name, value in row.columns.items():
        if name not in texts and holds_images(name, value, folder):
            expected = data.image_column or "image"
            return f"the images are in the column {name!r}, expected in {expected!r} (data.image_column)"
    return f"the row has {PLACEHOLDER} and no image" * any(PLACEHOLDER in content_of(one) for one in messages)


def _content(image: object, data: DataSection, split: Split) -> bytes:
    return file_content(image, folder_of(getattr(data, split)), urls=data.image_urls)


def _id(content: bytes, store: ImageStore | None) -> int:
    if store:
        return store.add(content)
    ids = possible_ids(content)
    return next(image for image in ids if _unstored.setdefault(image, ids[-1]) == ids[-1])


def _mark(content: bytes, store: ImageStore | None) -> str:
    from gvm_stream.models.vision.image_decoding import image_size

    size = image_size(content)
    return mark(_id(content, store), size)


def _joined(message: Any, marks: Iterator[str]) -> object:  # noqa: ANN401
    """Return a message with one text for its parts, if these are texts and images."""
    texts: list[Any] = [
        next(marks) if is_image_part(part) else part.get("text") if isinstance(part, Mapping) else part
        for part in parts_of(message)
    ]
    return {**message, "content": "".join(texts)} if texts and all(isinstance(one, str) for one in texts) else message


def _placed(messages: tuple[Message, ...], marks: list[str]) -> tuple[Message, ...] | Problem:
    """Put images in the places of `PLACEHOLDER`, or else before the user's first text, as TRL does."""
    if not marks:
        return messages
    placed = tuple(map(dict, messages))
    users = [message for message in placed if message["role"] == "user"] or [placed[0]]
    places = sum(content_of(message).count(PLACEHOLDER) for message in users)
    if places not in (0, len(marks)):
        return Problem("image_count", f"the row has {len(marks)} images, and {places} times {PLACEHOLDER}")
    for message in users:
        message["content"] = re.sub(PLACEHOLDER, lambda _: marks.pop(0), content_of(message))
    users[0]["content"] = "".join(marks) + users[0]["content"]
    return placed
