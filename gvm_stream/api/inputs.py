"""Writes the rows and the reward functions that a script holds to files, which the processes of a run can read."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from os import PathLike, fspath
from pathlib import Path
from typing import Any

import msgspec
import xxhash

from gvm_stream.api.findings import shown
from gvm_stream.api.functions import save_functions
from gvm_stream.api.images import decodes_images, with_stored_images
from gvm_stream.api.reward_models import is_reward_model, reward_model_path
from gvm_stream.api.trl_notes import NOTES
from gvm_stream.config.verifier import VERIFIER_KINDS
from gvm_stream.data.images.content import is_picture
from gvm_stream.data.images.features import undecoded_rows
from gvm_stream.data.images.layout import images_in
from gvm_stream.errors import ConfigError, DataError
from gvm_stream.files import write_atomically
from gvm_stream.images.store import IMAGES, ImageStore
from gvm_stream.models.vision.processor import MODEL_TYPES
from gvm_stream.verify.reward.columns import TYPES
from gvm_stream.verify.reward_function import undecorated

Data = str | PathLike[str] | Iterable[Mapping[str, Any]]
RewardPart = str | Callable[..., object]
Reward = RewardPart | Iterable[RewardPart] | Mapping[Any, float]

UNWRITABLE = (AttributeError, TypeError, ValueError, OverflowError, RecursionError)
UNSEEN = f"has images, which need data.images and a model of the type {' or '.join(MODEL_TYPES)}; or else remove them"


def data_source(
    data: Data, name: str, stem: Path, *, resume: bool, images: bool = False, notes: list[str] | None = None
) -> str:
    """Return the file or hub name of the argument `name`. Rows are written with their hash after `stem`: as JSON Lines,
    or as Parquet if they have dates, decimals or bytes. Raise DataError if they cannot be written, or with `resume`,
    if they have not been written before. With `images`, those that the rows hold go to a store beside `stem`. If a
    value does not stay what it is, that is added to `notes`."""
    if isinstance(data, str | PathLike):
        return str(Path(data).absolute()) if Path(data).exists() else fspath(data)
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
    if not resume:
        write_atomically(path, _parquet(written or rows, name) if typed else bytes(content))
    elif not path.is_file():
        raise DataError(
            f"{name} has other rows than the run began with (in {stem.parent}); expected the same, to resume it"
        )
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


def weighted_parts(reward: Reward) -> list[tuple[RewardPart, float]]:
    given: object = reward
    parts: Any = given if isinstance(given, Iterable) and not (isinstance(given, str) or callable(given)) else [given]
    return list(parts.items()) if isinstance(parts, Mapping) else [(part, 1.0) for part in parts]


def saved_reward(
    weighted: Sequence[tuple[Any, float]], path: Path, tokenizers: Sequence[object] = ()
) -> tuple[dict[str, object], str]:
    """Return the keys of [verifier] for a reward, and the checksum of its functions, which are written to `path`."""
    kinds: dict[str, float] = {}
    functions: dict[str, float] = {}
    saved: dict[str, Callable[..., object]] = {}
    models: dict[str, float] = {}
    for (part, weight), tokenizer in zip(weighted, tokenizers or [None] * len(weighted), strict=True):
        if is_reward_model(part):
            model, kinds["reward_model"] = reward_model_path(part, tokenizer, path.parent), 1.0
            models[model] = models.get(model, 0) + weight
        elif callable(part):
            name = _free_name(part, saved)
            saved[name], functions[f"{path}:{name}"] = part, weight
        elif part in VERIFIER_KINDS or (isinstance(part, str) and ":" in part):
            (kinds if part in VERIFIER_KINDS else functions)[part] = weight
        else:
            raise ConfigError(
                f"reward = {part!r}: expected a function, or one of {', '.join(VERIFIER_KINDS)}, or a model, "
                "or the name of a function as module:function"
            )
    if not weighted:
        raise ConfigError("reward is empty; expected at least one function or verifier")
    source, code = save_functions(saved, path.parent) if saved else (b"", "")
    if source:
        write_atomically(path, source)
    files = [Path(part.rpartition(":")[0]) for part, _ in weighted if isinstance(part, str) and ".py:" in part]
    code += "".join(xxhash.xxh3_64_hexdigest(file.read_bytes()) for file in files if os.access(file, os.R_OK))
    keys: dict[str, object] = {"reward_model.paths": models} if models else {}
    if [weight for _, weight in weighted] != [1]:
        return keys | ({"weights": kinds} if kinds else {"kind": "python"}) | {"functions": functions}, code
    keys |= {"kind": next(iter(kinds))} if kinds else {"kind": "python", "function": next(iter(functions))}
    return keys, code


def reward_name(function: Callable[..., object]) -> str:
    own = getattr(undecorated(getattr(function, "func", function)), "__name__", type(function).__name__)
    return own if re.fullmatch(r"[^\W\d]\w*", own) else "reward"


def _free_name(function: Callable[..., object], taken: Mapping[str, object]) -> str:
    """Return an unused name for a reward component."""
    name = reward_name(function)
    return next(free for n in range(1, len(taken) + 2) if (free := name + f"_{n}" * (n > 1)) not in taken)
