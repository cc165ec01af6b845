"""Where a run keeps its own copy of a model that it has from another run. `runner/own_models.py` makes the copy."""

from __future__ import annotations

import os
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path

import msgspec

INPUTS = "inputs"
"""Folder in a run directory with what the run was given. It may be there before the run."""
KEPT = "kept-"
"""Prefix of the names of the copies."""
ORIGIN = ".origin"
"""File in a copy with its `ModelOrigin`."""
ANCESTORS = ".ancestors"
"""Folder in a copy with the prepared prompts of the runs that have trained the model."""


class ModelOrigin(msgspec.Struct, frozen=True):
    path: str
    checksum: str


def kept_folder(run: Path, named: str) -> Path:
    """Return the place in `run` for the model with this name. A copy of a copy has the name of the first."""
    path = Path(os.path.normpath(named))
    if path.parent.name == INPUTS and path.name.startswith(KEPT):
        return run.absolute() / INPUTS / path.name
    digest = blake2b(os.fsencode(path), digest_size=4).hexdigest()
    return run.absolute() / INPUTS / f"{KEPT}{path.name[:64]}-{digest}"


def kept_model(run: Path, path: str) -> str:
    """Return the copy that `run` has of the model at `path`, which need not exist any more, or else `path`."""
    folder = kept_folder(run, os.path.abspath(path))
    return str(folder) if path and os.path.isdir(folder) else path


def kept_origin(folder: Path) -> ModelOrigin | None:
    """Return what a copy was made of, or None for any other model."""
    with suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode((folder / ORIGIN).read_bytes(), type=ModelOrigin)
    return None


def kept_prompts(folder: Path) -> list[Path]:
    return sorted((folder / ANCESTORS).glob("*.msgpack")) if os.path.isdir(folder / ANCESTORS) else []
