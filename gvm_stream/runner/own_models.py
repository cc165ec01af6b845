"""Gives a run its own copy of each model that it has from another run, which may delete it at any time.

The weights are hard links where the file system allows that, so they take no room while the other run has them.
"""

from __future__ import annotations

import fcntl
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import msgspec

from gvm_stream.broker.fingerprints.fingerprint import file_checksum
from gvm_stream.broker.resume.allowed_changes import SPOOL, read_config
from gvm_stream.common.files import checkpoint_folders
from gvm_stream.common.kept_models import (
    ANCESTORS,
    INPUTS,
    KEPT,
    ORIGIN,
    ModelOrigin,
    kept_folder,
    kept_model,
    kept_origin,
)
from gvm_stream.config import Config
from gvm_stream.config.file import with_models
from gvm_stream.errors import StreamError
from gvm_stream.learner.checkpoints.links import link_or_copy
from gvm_stream.models.dtypes import has_16_bits
from gvm_stream.models.files import ADAPTER, RECORD, base_of, is_adapter, read_settings
from gvm_stream.models.in_runs import is_in_other_run, model_at
from gvm_stream.runner.ancestors import prompt_files
from gvm_stream.runner.export import write_model


def origin_of(path: str) -> ModelOrigin:
    """Return where a model comes from. For a copy, that is what it was made of."""
    folder = Path(model_at(path))
    return kept_origin(folder) or ModelOrigin(str(folder), file_checksum(folder, model=True))


def with_kept_models(config: Config, run: Path) -> Config:
    """Return `config` with the copies that `run` has of its models. No file changes."""
    return with_models(config, partial(kept_model, run))


def keep_models(config: Config) -> Config:
    """Make the copies that `run.dir` lacks, and return `config` with them. Raise StreamError if that fails."""
    run = Path(config.run.dir)
    config = with_kept_models(config, run)
    # The adapter of a run that has begun belongs to the base as it is.
    begun = (run / SPOOL).exists() or checkpoint_folders(run / "checkpoints")
    if not begun and _would_lose_update(config):
        _keep(config.model.source, kept_folder(run, os.path.abspath(config.model.path)), partial(_round, config))
    return with_models(config, partial(_own, run))


def for_one_process(config: Config, beside: Path) -> Config:
    """Do `keep_models` for a process that is started by itself, from a configuration file in the folder `beside`."""
    run = Path(config.run.dir)

    def kept(path: str) -> str:  # a relative path that is gone has not been made absolute
        whole = str(beside / path)
        return copy if path and (copy := kept_model(run, whole)) != whole else kept_model(run, path)

    config, before = with_models(config, kept), read_config(run / "config.json")
    if before and before.model.path != config.model.path:  # it may be refused, and must leave the run as it is
        return config
    return keep_models(config)


def _own(run: Path, path: str) -> str:
    """Return the path of a model that depends on no other run."""
    if (kept := kept_model(run, path)) != path or not os.path.isdir(path):
        return kept
    source = model_at(path)
    on_other_run = is_adapter(source) and is_in_other_run(base := base_of(source), run)
    if on_other_run:  # `base_of` finds this copy beside that of the adapter
        _keep(base, kept_folder(run, read_settings(source, ADAPTER)["base_model_name_or_path"]), _link)
    if on_other_run or is_in_other_run(source, run):
        _keep(source, kept_folder(run, os.path.abspath(path)), _link)
    return kept_model(run, path)


def _would_lose_update(config: Config) -> bool:
    """Return whether the model has trained weights in float32 that are frozen in 16 bits. Learner and engines would
    load them as the nearest numbers, which are mostly those from before that training."""
    source = config.model.source
    if not (config.learner.lora_rank and has_16_bits(config.model.dtype) and os.path.isdir(source)):
        return False
    trained = os.path.isfile(Path(source, RECORD)) or is_in_other_run(source, Path(config.run.dir))
    if not trained or is_adapter(source) or config.model.quantized:
        return False
    from gvm_stream.stream.weights.original_names import OriginalWeights  # imports torch

    return OriginalWeights(source).dtype == "float32"


def _round(config: Config, source: str, folder: Path) -> None:
    """Write a model with the values that a learner publishes of its weights."""
    folder.mkdir()
    whole = msgspec.structs.replace(config, learner=msgspec.structs.replace(config.learner, lora_rank=0))
    write_model(whole, source, folder, config.model.dtype)


def _link(source: str, folder: Path) -> None:
    """Copy a model without the optimiser's state. Small files are no links, since users edit them in place."""

    folder.mkdir()
    for path in Path(source).iterdir():
        if path.suffix in (".safetensors", ".bin"):
            link_or_copy(path.resolve(), folder / path.name)
        elif path.is_file():
            shutil.copyfile(path, folder / path.name)
        elif path.name in ("additional_chat_templates", "custom_generate"):
            shutil.copytree(path, folder / path.name)


def _link_prompts(source: str, folder: Path) -> None:
    """Keep what the model was trained and evaluated on. A run replaces its prompts as a whole, so a link is safe."""
    for number, file in enumerate(prompt_files(source)):
        folder.mkdir(exist_ok=True)
        link_or_copy(file, folder / f"{number}.msgpack")


def _keep(source: str, target: Path, write: Callable[[str, Path], None]) -> None:
    """Make the copy `target`, which is either complete or not there at all."""
    partial_copy = target.with_name(f".partial-{target.name}")
    try:
        with _locked(target.parent):
            if target.exists():
                return
            shutil.rmtree(partial_copy, ignore_errors=True)
            origin = origin_of(source)
            write(source, partial_copy)
            _link_prompts(source, partial_copy / ANCESTORS)
            (partial_copy / ORIGIN).write_bytes(msgspec.json.encode(origin))
            os.stat(source)  # a checkpoint is renamed before it is deleted, so no file was missed if it is still there
            partial_copy.rename(target)
    except OSError as error:
        shutil.rmtree(partial_copy, ignore_errors=True)
        raise StreamError(f"the model {source} cannot be copied to {target}: {error.strerror or error}") from error


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Let the processes of a run that start together take turns."""
    folder.mkdir(parents=True, exist_ok=True)
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        with suppress(OSError):  # some file systems of clusters have no locks
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def delete_left_copies(config: Config) -> None:
    """Delete the copies that a refused run has left in `run.dir`, unless `config` names one. They may be outdated."""
    inputs = Path(config.run.dir, INPUTS).absolute()
    if inputs not in (Path(config.model.path).parent, Path(config.learner.teacher).parent):
        for folder in inputs.glob(f"{KEPT}*"):
            shutil.rmtree(folder)
