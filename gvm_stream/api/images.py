"""The images in the rows that a script holds, and the settings of its processor."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from gvm_stream.config import DataSection
from gvm_stream.data.images.content import file_content, is_base64
from gvm_stream.data.images.features import has_image_features
from gvm_stream.data.images.layout import folder_of, holds_images, image_parts, map_images
from gvm_stream.data.images.marks import stored_path
from gvm_stream.errors import DataError
from gvm_stream.images.store import ImageStore
from gvm_stream.models.vision.processor import load_processor
from gvm_stream.runner.setup.columns import any_rows


def decodes_images(rows: Any) -> bool:  # noqa: ANN401
    """Return whether the rows are a `Dataset` with images, and without a transform, which needs them decoded."""
    return has_image_features(rows) and rows.format["type"] != "custom"


def with_stored_images(row: Mapping[str, object], store: ImageStore, where: str) -> dict[str, object]:
    """Put the images that a row holds into a store, and return the row with their paths."""

    def stored(image: object) -> object:
        if not isinstance(image, str) or image.startswith("data:") or is_base64(image):
            try:
                image = stored_path(store.add(file_content(image, Path(), urls=False)))
            except ValueError as error:
                raise DataError(f"{where} has an image that {error}") from error
        return {"bytes": None, "path": image}

    return {name: map_images(stored, value) for name, value in row.items()}


def has_images(source: str) -> bool:
    """Return whether a row of a file or data set has an image."""
    data = DataSection(source="jsonl" if os.path.isfile(source) else "hub", train=source)
    folder = folder_of(data.train)
    try:
        cells = (cell for row in any_rows(data) for cell in row.items())
        return any(image_parts(value) or holds_images(name, value, folder) for name, value in cells)
    except DataError:  # it takes other keys to be read
        return False


def processor_keys(given: Any, source: str) -> dict[str, object]:  # noqa: ANN401
    """Return the keys for what the script has changed in the processor of the model at `source`."""
    own = load_processor(source, {})

    def settings(processor: Any) -> dict[str, object]:  # noqa: ANN401
        found = json.loads(processor.image_processor.to_json_string())
        taken = {name: found.get(name) for name in own.image_processor.valid_kwargs.__annotations__}
        return taken | {"image_seq_len": getattr(processor, "image_seq_len", None)}

    usual = settings(own)
    changed = {name: value for name, value in settings(given).items() if value not in (None, usual[name])}
    keys: dict[str, object] = {"data.processor_kwargs": changed} if changed else {}
    return keys | ({"data.chat_template": given.chat_template} if given.chat_template != own.chat_template else {})
