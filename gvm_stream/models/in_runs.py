"""Models that lie in the directory of a run."""

from __future__ import annotations

import os
from pathlib import Path

from gvm_stream.common.files import checkpoint_folders
from gvm_stream.common.kept_models import INPUTS, KEPT
from gvm_stream.errors import ConfigError


def is_run(folder: Path) -> bool:
    """Return whether a folder is that of a run, or of a learner that has one of its own, and no model itself."""
    checkpoints = folder / "checkpoints"
    has_checkpoints = os.access(checkpoints, os.R_OK | os.X_OK) and checkpoint_folders(checkpoints)
    has_copies = os.path.isdir(folder / INPUTS) and any(folder.glob(f"{INPUTS}/{KEPT}*"))
    if not (has_checkpoints or has_copies or os.path.isfile(folder / "allocator" / "config.json")):
        return False
    return not any(any(folder.glob(pattern)) for pattern in ("*.safetensors", "*model*.bin"))


def model_at(name: str) -> str:
    """Return the newest checkpoint for the directory of a run or its `checkpoints`, and any other name as it is.
    Raise ConfigError for a run that has none."""
    run = Path(name).parent if Path(name).name == "checkpoints" else Path(name)
    if not (name and is_run(run)):
        return name
    if not (saved := checkpoint_folders(run / "checkpoints")):
        raise ConfigError(f"{name!r} is a run without a checkpoint; expected a model, or a run that has saved one")
    return str(saved[-1][1])


def is_in_other_run(source: str, run: Path) -> bool:
    """Return whether the files of a model lie in another run than `run`, or are reached through one. That run may
    delete or replace them."""
    return any(other != run.resolve() for other in runs_above(source))


def runs_above(source: str) -> list[Path]:
    """Return the runs in which the files of a model lie, or through which they are reached."""
    if not os.path.isdir(source):
        return []
    folder = Path(os.path.abspath(source))
    paths = [folder, *(file.resolve() for file in folder.iterdir())]
    above = {parent for path in paths for parent in path.parents}
    return sorted({parent.resolve() for parent in above if is_run(parent)})
