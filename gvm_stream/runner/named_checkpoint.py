"""Checks a path that a resume names. A run continues only from its newest intact checkpoint."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from gvm_stream.broker.resume.allowed_changes import SPOOL, new_run_command
from gvm_stream.broker.storage.sqlite_spool import batches_in
from gvm_stream.common.files import checkpoint_folders
from gvm_stream.config.file import load_config
from gvm_stream.errors import ConfigError


def run_to_resume(path: Path, overrides: Sequence[str]) -> Path:
    """Return the run directory for a command that is to resume `path`, which is that directory or lies in its
    checkpoints. Raise ConfigError if the run would not continue from the checkpoint that is named."""
    above = [one for whole in (Path(os.path.abspath(path)), path.resolve()) for one in (whole, *whole.parents)]
    runs = (one.parent for one in above if one.name == "checkpoints" and os.path.isfile(one.parent / "config.json"))
    run, checkpoint = next(runs, None), _checkpoint_at(path)
    if not checkpoint and (not run or os.path.exists(path / "config.json")):
        return path
    if not run:
        raise ConfigError(
            f"{path} is a model outside the checkpoints of a run; expected the directory of the run, or begin a new "
            f"run from it with: gvm-stream run RUN/config.json --model.path={checkpoint}"
        )
    if not (obstacle := _obstacle(path, run)):
        return run
    problem = f"{path} {obstacle}; expected {run} to continue that run"
    if checkpoint:
        from gvm_stream.learner.checkpoints.best_model import best_state  # imports numpy

        step = state.step if (state := best_state(checkpoint)) else 0
        command = new_run_command(load_config(run, overrides), run, (step, checkpoint), overrides)
        problem += f", or begin a new run from it with: {command}"
    raise ConfigError(problem)


def require_continuation(argument: str, named: str, run: Path | None) -> None:
    """Raise ConfigError unless the path in an argument of `train` is `run`, or the checkpoint that it continues
    from."""
    if obstacle := _obstacle(Path(named), run):
        checkpoint = _checkpoint_at(Path(named))
        again = f", or begin a new run from it with model={str(checkpoint)!r} and without {argument}"
        raise ConfigError(
            f"{argument} = {named!r} {obstacle}; expected True and the output_dir of a run to continue it"
            + again * bool(checkpoint)
        )


def _checkpoint_at(path: Path) -> Path | None:
    """Return the folder with weights that `path` is, or is a part of."""
    folder = path.parent if os.path.isfile(path) or path.name == "trainer" else path
    if not os.path.isdir(folder) or os.path.exists(folder / SPOOL) or not os.access(folder, os.R_OK):
        return None
    return folder.absolute() if any(map(any, map(folder.glob, ("*.safetensors", "*model*.bin")))) else None


def _obstacle(path: Path, run: Path | None) -> str:
    """Return why `run` does not continue from `path`, or an empty string if it does."""
    saved = checkpoint_folders(run / "checkpoints") if run else []
    whole = path.resolve()
    if run and whole in (run.resolve(), (run / "checkpoints").resolve()):
        return ""
    if not os.path.exists(path):
        return "does not exist" + (f", and the newest checkpoint is {saved[-1][1]}" if saved else "")
    own = [(step, folder) for step, folder in saved if whole.is_relative_to(folder.resolve())]
    if not run or not (own or whole.is_relative_to(run.resolve())):
        return "is not in the run of this call"
    if not own:
        other = _checkpoint_at(path) or whole.is_relative_to((run / "checkpoints").resolve())
        return "is not among the checkpoints step-N, from the newest of which the run continues" if other else ""
    (step, folder), oldest = own[0], (batches_in(run / SPOOL) or (0, 0))[1]
    newer = [one for later, one in reversed(saved) if later > step]
    if newer and (step < oldest or not all(map(_damage, newer))):
        return f"is older than {newer[0].name}, and a run continues only from its newest checkpoint"
    return f"cannot be continued from ({damage})" if (damage := _damage(folder)) else ""


def _damage(checkpoint: Path) -> str:
    from gvm_stream.learner.checkpoints.save_and_load import damage_of  # imports torch

    return damage_of(checkpoint)
