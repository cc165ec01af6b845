"""Writes the rows and the reward functions that a script holds to files, which the processes of a run can read."""

from __future__ import annotations

import base64
import re
import sys
import sysconfig
from collections.abc import Callable, Iterable, Mapping
from os import PathLike, fspath
from pathlib import Path
from typing import Any

import cloudpickle
import msgspec
import xxhash

from gvm_stream.config.verifier import VERIFIER_KINDS
from gvm_stream.errors import ConfigError, DataError
from gvm_stream.files import write_atomically

Data = str | PathLike[str] | Iterable[Mapping[str, Any]]
RewardPart = str | Callable[..., object]
Reward = RewardPart | Iterable[RewardPart] | Mapping[Any, float]

REWARDS = '''"""The reward functions of this run, as gvm_stream.train has saved them."""

import base64
import pickle
import sys

sys.path += [folder for folder in {folders!r} if folder not in sys.path]
globals().update(pickle.loads(base64.b64decode({content!r})))
'''


def data_source(data: Data, name: str, stem: Path, *, resume: bool) -> str:
    """Return the file or hub name of the argument `name`. Rows are written as JSON Lines, with their hash after `stem`.
    Raise DataError if they cannot be, or if a run that is resumed has others."""
    if isinstance(data, str | PathLike):
        return str(Path(data).absolute()) if Path(data).exists() else fspath(data)
    rows: Any = data
    if isinstance(rows, Mapping) or not hasattr(rows, "__len__"):
        raise DataError(f"{name} is of type {type(rows).__name__}, expected a Dataset, a list of dicts or a path")
    encoder, content = msgspec.json.Encoder(enc_hook=lambda array: array.tolist()), bytearray()
    for number, row in enumerate(rows.to_dict("records") if hasattr(rows, "iloc") else rows):
        if not isinstance(row, Mapping):
            raise DataError(f"{name}[{number}] is of type {type(row).__name__}, expected a dict of columns")
        try:
            content += encoder.encode(dict(row)) + b"\n"
        except (AttributeError, TypeError, ValueError, OverflowError, RecursionError) as error:
            raise DataError(f"{name}[{number}] must hold only texts, numbers, lists and dicts: {error}") from error
    path = stem.with_name(f"{stem.name}-{xxhash.xxh3_64_hexdigest(content)}.jsonl")
    if not resume:
        write_atomically(path, bytes(content))
    elif not path.is_file():
        raise DataError(
            f"{name} has other rows than the run began with (in {stem.parent}); expected the same, to resume it"
        )
    return str(path)


def reward_keys(reward: Reward, path: Path) -> dict[str, object]:
    """Return the keys of [verifier] for a reward. Its functions are written to the module at `path`."""
    parts = [reward] if isinstance(reward, str) or callable(reward) else reward
    weighted = list(parts.items()) if isinstance(parts, Mapping) else [(part, 1.0) for part in parts]
    kinds: dict[str, float] = {}
    functions: dict[str, float] = {}
    saved: dict[str, Callable[..., object]] = {}
    for part, weight in weighted:
        if callable(part):
            name = _free_name(part, saved)
            saved[name], functions[f"{path}:{name}"] = part, weight
        elif part in VERIFIER_KINDS or (isinstance(part, str) and ":" in part):
            (kinds if part in VERIFIER_KINDS else functions)[part] = weight
        else:
            raise ConfigError(f"reward = {part!r}: expected a function, or one of {', '.join(VERIFIER_KINDS)}")
    if not weighted:
        raise ConfigError(f"reward = {reward!r}: expected at least one function or verifier")
    if saved:
        _save(saved, path)
    if [weight for _, weight in weighted] != [1]:
        return {"weights": kinds, "functions": functions} if kinds else {"kind": "python", "functions": functions}
    return {"kind": next(iter(kinds))} if kinds else {"kind": "python", "function": next(iter(functions))}


def _free_name(function: object, taken: Mapping[str, object]) -> str:
    """Return the name of its part of the reward."""
    own = getattr(getattr(function, "func", function), "__name__", type(function).__name__)
    name = own if re.fullmatch(r"[^\W\d]\w*", own) else "reward"
    return next(free for n in range(1, len(taken) + 2) if (free := name + f"_{n}" * (n > 1)) not in taken)


def _save(functions: Mapping[str, Callable[..., object]], path: Path) -> None:
    """Functions of the script or notebook are saved with all that they refer to, and others by their import path."""
    try:
        content = cloudpickle.dumps(dict(functions))
    except Exception as error:  # raised by whatever the functions refer to
        raise ConfigError(
            f"reward {', '.join(functions)} cannot be sent to the verifier's processes: {error}; make such objects "
            "inside the function, or put it into a module of its own"
        ) from error
    installed = (sysconfig.get_path("purelib"), sys.base_prefix)
    folders = [str(Path(folder).absolute()) for folder in sys.path if not folder.startswith(installed)]
    write_atomically(path, REWARDS.format(folders=folders, content=base64.b64encode(content)).encode())
