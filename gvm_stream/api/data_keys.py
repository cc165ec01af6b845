"""Turns the data of a call into keys. Rows that the script holds are written to files, which the processes can read."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from os import PathLike, fspath
from pathlib import Path
from typing import Any

import msgspec
import xxhash

from gvm_stream.api.arguments import Arguments, Findings, shown
from gvm_stream.api.several_sets import is_set_of_rows, joined
from gvm_stream.api.trl_notes import NOTES
from gvm_stream.common.files import absolute_if_found, write_atomically
from gvm_stream.config import DataSection
from gvm_stream.errors import ConfigError, DataError
from gvm_stream.models.vision.processor import MODEL_TYPES
from gvm_stream.runner.setup.columns import any_rows
from gvm_stream.tasks.images.content import file_content, is_base64, is_picture
from gvm_stream.tasks.images.features import has_image_features, undecoded_rows
from gvm_stream.tasks.images.layout import folder_of, holds_images, image_parts, images_in, map_images
from gvm_stream.tasks.images.marks import stored_path
from gvm_stream.tasks.images.store import IMAGES, ImageStore
from gvm_stream.verify.reward.columns import TYPES

Data = str | PathLike[str] | Iterable[Mapping[str, Any]]

HELD_OUT = ("validation", "test", "eval")
"""Names of the held-out split of a `DatasetDict`; the first one present is used."""
UNWRITABLE = (AttributeError, TypeError, ValueError, OverflowError, RecursionError)
UNSEEN = f"has images, which need data.images and a model of the type {' or '.join(MODEL_TYPES)}; or else remove them"


def data_keys(call: Arguments, staging: Path, notes: list[str] | None, *, images: bool) -> dict[str, object]:
    """Return the keys for `data` and `eval_data`. If `data` has splits, `call` has those that are used afterwards."""
    if call.data is None:
        raise ConfigError("data is missing; expected a Dataset, a list of dicts or a path")
    call.data = joined(call.data, "data")
    if isinstance(splits := call.data, Mapping):
        if "train" not in splits:
            raise ConfigError(f"data has the keys {list(splits)}, expected a split named train, or a list of dicts")
        held_out = next((splits[name] for name in HELD_OUT if name in splits), None)
        call.data, call.eval_data = splits["train"], held_out if call.eval_data is None else call.eval_data
    write = partial(data_source, images=images, notes=notes)
    keys: dict[str, object] = {"data.train": write(call.data, "data", staging / "train")}
    if isinstance(call.eval_data, Mapping) and all(map(is_set_of_rows, call.eval_data.values())):
        for name, rows in call.eval_data.items():
            key = "data.heldout_sets." + re.sub(r"\W", "_", str(name), flags=re.ASCII) + ".path"
            if key in keys:
                raise ConfigError(
                    f"eval_data has two sets like {name!r}; expected names of different letters or digits"
                )
            keys[key] = write(rows, f"eval_data[{name!r}]", staging / "heldout")
    elif call.eval_data is not None:
        keys["data.heldout"] = write(joined(call.eval_data, "eval_data"), "eval_data", staging / "heldout")
    return keys


def data_source(data: Data, name: str, stem: Path, *, images: bool = False, notes: list[str] | None = None) -> str:
    """Return the file or hub name of the argument `name`. Rows are written with their hash after `stem`: as JSON Lines,
    or as Parquet if they have dates, decimals or bytes. Raise DataError if they cannot be written. With `images`,
    those that the rows hold go to a store beside `stem`. If a value does not stay what it is, that is added to `notes`.
    """
    if isinstance(data, str | PathLike):
        return absolute_if_found(fspath(data))
    given: Any = data
    if isinstance(given, Mapping) or not hasattr(given, "__len__"):
        raise DataError(f"{name} is of type {type(given).__name__}, expected a Dataset, a list of dicts or a path")
    rows = given.to_dict("records") if hasattr(given, "iloc") else given
    encoder, content, typed = msgspec.json.Encoder(enc_hook=_builtin), bytearray(), False
    if decodes_images(rows) and not images:
        raise DataError(f"{name} {UNSEEN}")
    store, checksum, written = ImageStore(stem.with_name(IMAGES)), xxhash.xxh3_64(), []
    for number, row in enumerate(undecoded_rows(rows) if decodes_images(rows) else rows):
        if not isinstance(row, Mapping):
            raise DataError(f"{name}[{number}] is of type {type(row).__name__}, expected a dict of columns")
        plain = row
        try:
            if images:
                written.append(plain := with_stored_images(row, store, f"{name}[{number}]"))
            content += (line := encoder.encode(dict(plain)) + b"\n")
        except UNWRITABLE as error:
            raise DataError(
                f"{name}[{number}] must hold only texts, numbers, dates, lists and dicts, but "
                f"{_unwritable(plain, encoder)}"
            ) from error
        if images:  # rows have the same checksum with and without images, so that a text run is found again
            with suppress(*UNWRITABLE):
                line = encoder.encode(dict(row)) + b"\n"
        checksum.update(line)
        if notes is not None and b"null" in line and NOTES["not_finite"] not in notes and _is_not_finite(row):
            notes.append(NOTES["not_finite"])
        typed = typed or _lacks_json(plain)
    path = stem.with_name(f"{stem.name}-{checksum.hexdigest()}.{'parquet' if typed else 'jsonl'}")
    write_atomically(path, _parquet(written or rows, name) if typed else bytes(content))
    return str(path)


def _builtin(value: Any) -> object:  # noqa: ANN401
    """Convert a numpy or pandas value to a built-in type."""
    if isinstance(value, PathLike):
        return fspath(value)
    if type(value).__name__ in ("NaTType", "NAType"):
        return None
    conversion = next((name for name in ("to_pydatetime", "to_pytimedelta") if hasattr(value, name)), "tolist")
    return getattr(value, conversion)()


def _unwritable(row: Mapping[str, object], encoder: msgspec.json.Encoder) -> str:
    for column, value in row.items():
        try:
            encoder.encode({column: value})
        except UNWRITABLE:
            if any(map(is_picture, images_in(value))):
                return f"its column {shown(column)} {UNSEEN}"
            return f"its column {shown(column)} has {shown(value)}"
    return "it has others"


def _lacks_json(value: object) -> bool:
    """Return whether a value is, or holds, one of a type that JSON lacks."""
    if isinstance(value, Mapping | list | tuple):
        members = value.values() if isinstance(value, Mapping) else value
        return any(_lacks_json(member) for member in members if type(member) not in (str, int, float))
    return isinstance(value, TYPES)


def _is_not_finite(value: object) -> bool:
    if isinstance(value, Mapping | list | tuple):
        return any(map(_is_not_finite, value.values() if isinstance(value, Mapping) else value))
    return isinstance(value, float) and not math.isfinite(value)


def _parquet(given: Iterable[Mapping[str, object]], name: str) -> bytes:
    import pyarrow as pa
    from pyarrow import parquet

    rows, columns = list(given), {}
    for column in dict.fromkeys(column for row in rows for column in row):
        try:
            columns[column] = pa.array([row.get(column) for row in rows], from_pandas=True)
        except (pa.ArrowException, OverflowError) as error:
            raise DataError(
                f"{name} has dates, decimals or bytes, so its column {shown(column)} must have one type: {error}"
            ) from error
    parquet.write_table(pa.table(columns), content := pa.BufferOutputStream())
    return bytes(content.getvalue())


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


def first_row(data: Any) -> Mapping[str, object]:  # noqa: ANN401
    """Return the first row of rows that the script holds, or nothing for a file."""
    if isinstance(data, str | PathLike) or not len(data):
        return {}
    return dict(next(iter(data.head(1).to_dict("records") if hasattr(data, "iloc") else data)))


def with_prompt_keys(keys: Mapping[str, object], prompt: object, findings: Findings) -> dict[str, object]:
    """Return `keys` with the prompts of TRL: the column `prompt` alone, with a chat template only for conversations."""
    if isinstance(prompt, str):
        findings.notes.append('Prompts that are texts get no chat template, as in TRL; format="chat" applies it.')
        keys = {key: value for key, value in keys.items() if not key.startswith("data.chat_template")}
    form = "raw" if isinstance(prompt, str) else "chat"
    return {**keys, "data.format": form, "data.prompt_column": "prompt", "data.choice_columns": []}
