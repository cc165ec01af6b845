"""Writes the model of a run for serving. Heavy imports happen inside the functions."""

from __future__ import annotations

import json
import shutil
import sys
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from gvm_stream.common.files import checkpoint_folders, require_access
from gvm_stream.errors import ConfigError, ModelError, plain
from gvm_stream.models.dtypes import DTYPES
from gvm_stream.runner.model_folder import check_replaceable, replace_model

if TYPE_CHECKING:
    from torch import Tensor
    from transformers import PreTrainedModel

    from gvm_stream.config import Config
    from gvm_stream.models.folder_files import Files
    from gvm_stream.models.stochastic_rounding import KeptUpdate

WEIGHTS = "model.safetensors"
MIN_KEPT = 0.8
"""Share of the update below which an export warns."""


def checkpoint_of(run: Path, *, best: bool = False, averaged: bool = False) -> Path:
    """Return the newest checkpoint of a run, or its best model: as a checkpoint if one with the evaluated
    weights is kept. `averaged` says that checkpoints have an average of the weights."""
    from gvm_stream.learner.checkpoints.best_model import best_state  # imports numpy

    folder = run / "checkpoints"
    require_access(folder)
    kept = dict(checkpoint_folders(folder))
    if best and (state := best_state(folder / "best")):
        saved = best_state(kept[state.step]) if state.step in kept and (state.last or not averaged) else None
        return kept[state.step] if saved and state.version in (None, saved.version) else folder / "best"
    if best or not kept:
        apart = "" if folder.exists() else "; if the learner has a run.dir of its own, give it as --run.dir"
        raise ConfigError(f"the run in {run} has no {'evaluated model' if best else 'checkpoint'} yet{apart}")
    return kept[max(kept)]


def learner_folder(run: Path, config: Config) -> Path:
    """Return the folder with the checkpoints of the run in `run`: that one if it has any, else `run.dir`."""
    given = Path(config.run.dir)
    if not (run / "checkpoints").exists():
        return given
    if given.resolve() != run.resolve():
        sys.stderr.write(f"warning: run.dir = {config.run.dir!r} is not used, since {run} has checkpoints itself\n")
    return run


def has_master_weights(config: Config, source: str) -> bool:
    """Return whether a model's weights are in float32 and rounded by the learner, as those of its checkpoints are.
    The base of an adapter is not: it is loaded in `model.dtype`."""
    from gvm_stream.stream.weights.original_names import OriginalWeights

    frozen = config.learner.lora_rank and source == config.model.source
    return not frozen and OriginalWeights(source).dtype == "float32"


def write_model(config: Config, source: str, folder: Path, dtype: str) -> None:
    """Write a model, or an adapter merged into its base, with the tensor names that the learner publishes."""
    from gvm_stream.models.files import ADAPTER, base_of, read_settings
    from gvm_stream.models.folder_files import CONFIG, description, original_files, with_dtype, write_description

    try:
        base = base_of(source)
    except ModelError as error:  # the run may have been made on another machine
        base = base_of(config.model.source)
        if Path(base).name != Path(read_settings(source, ADAPTER).get("base_model_name_or_path") or "").name:
            raise
        sys.stderr.write(f"warning: {error}; {base!r} is taken for it\n")
    loaded_as = "float32" if has_master_weights(config, source) else dtype
    weights = _published(_merged(source, base, loaded_as, config.model.quantization), dtype)
    files = {CONFIG: original_files(base)[CONFIG]} | description(source, config.data.chat_template)
    write_description(with_dtype(files, dtype), folder)
    _save(weights, folder)


def export(
    config: Config,
    run: Path,
    target: Path,
    *,
    best: bool = False,
    adapter: bool = False,
    dtype: str | None = None,
    overwrite: bool = False,
) -> None:
    """Write the last or `best` model of the run in the folder `run` to `target`, and say so. That must be a new or
    empty folder, unless the files of a model in it are to be overwritten."""
    from gvm_stream.models.files import is_adapter

    if best and not config.evaluates:
        raise ConfigError(f"--best: the run in {run} has no evaluations (data.heldout_share = 0); leave it out")
    averaged = bool(config.learner.average or config.learner.bema)
    source, out = checkpoint_of(run, best=best, averaged=averaged), target.absolute()
    if out.exists() and (not out.is_dir() or (any(out.iterdir()) and not overwrite)):
        raise ConfigError(f"{target} exists and is not overwritten; expected a new or empty folder")
    if out.resolve().parent.name == "checkpoints" and (out / "state.json").exists():
        raise ConfigError(f"{target} is the checkpoint of a run; expected another folder")
    if config.learner.lora_rank and (base := _original(config)) and Path(base).resolve() == out.resolve():
        raise ConfigError(f"{target} holds the base model, which the run's adapters need; expected another folder")
    check_replaceable(out)
    if adapter and not is_adapter(str(source)):
        why = (
            "is kept merged; leave out --adapter or --best" if config.learner.lora_rank else "was not trained with LoRA"
        )
        raise ConfigError(f"--adapter: {source} {why}")
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        used = overwrite and out.is_dir()  # it may be on another file system than its parent
        with TemporaryDirectory(prefix=".partial-", dir=out if used else out.parent) as partial:
            folder = Path(partial) / "model"
            folder.mkdir()
            if adapter:
                form = _export_adapter(config, run, source, folder)
            else:
                form = _export_model(config, run, source, folder, dtype)
            if used:
                replace_model(out, folder)
            else:
                folder.replace(out)
    except OSError as error:
        raise ConfigError(f"{target} cannot be written: {error.strerror or error}") from error
    sys.stdout.write(f"{source} is written to {target}, {form}\n{_usage(out, adapter=adapter)}")
    if harm := _harm(run, best=best):
        sys.stderr.write(f"warning: {plain(harm)} The run directory is {run}.\n")


def _harm(run: Path, *, best: bool) -> str:
    """Return the notice of the run's report if its last or `best` model is worse than the first."""
    from gvm_stream.broker.history.verdict import verdict_of  # imports numpy

    with suppress(OSError, ValueError, AttributeError, LookupError, TypeError):
        verdict = verdict_of(json.loads((run / "report.json").read_bytes()))
        return verdict.harm if not best or verdict.first_is_best else ""
    return ""


def _export_adapter(config: Config, run: Path, source: Path, folder: Path) -> str:
    """Write the adapter of a checkpoint, and return the form of the export in a few words."""
    from gvm_stream.models.folder_files import for_adapter, write_description

    write_description(for_adapter(_files(config, run, source)), folder)
    for file in source.glob("adapter_*"):
        shutil.copy(file, folder)
    return "as an adapter"


def _export_model(config: Config, run: Path, source: Path, folder: Path, wanted: str | None) -> str:
    """Write the model of a checkpoint with weights of the `wanted` dtype, or else of the original's, and return the
    form of the export in a few words."""
    import torch

    from gvm_stream.models.files import base_of, is_adapter, text_settings
    from gvm_stream.models.folder_files import CONFIG, model_settings, original_files, with_dtype, write_description
    from gvm_stream.models.stochastic_rounding import KeptUpdate, as_evaluated, rounded
    from gvm_stream.stream.weights.original_names import OriginalWeights

    adapter = is_adapter(str(source))
    base = _original(config) or (base_of(str(source)) if adapter else config.model.path)
    original, settings = OriginalWeights(base), text_settings(base)
    named = settings.get("dtype") or settings.get("torch_dtype") or ("float32" if settings else "")
    if (dtype := wanted or original.dtype or named) not in DTYPES:
        raise ConfigError(f"the type of the weights of model.path = {config.model.path!r} is not known; give --dtype")
    kept, computed_in = KeptUpdate(), "float32" if adapter else config.model.dtype
    model = _merged(str(source), base, dtype, kept=kept) if adapter else _merged(str(source), str(source), "float32")
    files = _files(config, run, source)
    files = with_dtype(files if CONFIG in files else files | {CONFIG: model_settings(base)}, dtype)
    packed = "quantization_config" in settings  # its tensors are no pattern for whole weights
    if weights := {} if packed else original.replaced_by(model, wanted, computed_in, None if adapter else kept):
        unchanged = original_files(base)
        if not wanted and with_dtype(unchanged, dtype)[CONFIG] == files[CONFIG]:  # its parts may differ in their dtypes
            files[CONFIG] = unchanged[CONFIG]
    elif not packed:
        sys.stderr.write(
            f"warning: model.path = {config.model.path!r} has no safetensors files of this model on this machine, so "
            "the export has the tensors that transformers loads, under its names\n"
        )
    for weight in () if weights else model.parameters():
        evaluated = rounded(weight.data, getattr(torch, computed_in))
        weight.data = as_evaluated(weight.data, evaluated, None, getattr(torch, dtype))
    write_description(files, folder)
    _save(weights or _published(model, dtype), folder)
    if not kept.squared_norm:
        return f"in {dtype}"
    if warning := _lost_update(kept, dtype, computed_in):
        sys.stderr.write(f"warning: {warning}\n")
    return f"in {dtype}, with {kept.share:.0%} of the update"


def _lost_update(kept: KeptUpdate, dtype: str, computed_in: str) -> str:
    """Return what an export loses of the update and what to do about it, or an empty string if that is little."""
    if kept.share < MIN_KEPT:
        low, exact = (dtype, "the dtype float32") if computed_in == "float32" else (computed_in, "the checkpoint")
        return f"rounding to {low} keeps only {kept.share:.0%} of the update; {exact} keeps all"
    if kept.share_in_bfloat16 < MIN_KEPT:
        return (
            f"loading this export in bfloat16 rounds {1 - kept.share_in_bfloat16:.0%} of the update away; serve it in "
            f"{dtype}, or export with the dtype bfloat16, which keeps the update"
        )
    return ""


def _original(config: Config) -> str:
    """Return the whole model that the run began with, or an empty string if it is no longer there."""
    from gvm_stream.models.files import base_of, text_settings

    try:
        return base_of(config.model.source) if text_settings(config.model.source) else ""
    except ModelError:
        return ""


def _files(config: Config, run: Path, source: Path) -> Files:
    """Return all files but the weights for the export of a checkpoint."""
    from gvm_stream.learner.checkpoints.migrate import checkpoint_files
    from gvm_stream.learner.checkpoints.save_and_load import damage_of

    if source.name != "best" and (damage := damage_of(source, model_only=True)):
        sys.stderr.write(f"warning: {source} has changed since it was saved: {plain(damage)}\n")
    return checkpoint_files(config, run, source, has_original=bool(_original(config)))


def _merged(
    source: str, base: str, dtype: str, quantization: str = "", kept: KeptUpdate | None = None
) -> PreTrainedModel:
    """Load the whole model `base`, and merge `source` into it if that is an adapter. A base that the adapter was
    trained on in 4 bits, or else with `quantization`, has the values of these 4 bits, in `dtype`."""
    import torch
    from transformers.utils.logging import disable_progress_bar

    from gvm_stream.learner.model import load_model
    from gvm_stream.models.adapters import merge_adapter
    from gvm_stream.models.files import is_adapter
    from gvm_stream.models.quantization import trained_on
    from gvm_stream.models.quantized_layers import dequantize

    disable_progress_bar()
    trained, computed_in = trained_on(source)
    model = load_model(base, computed_in or dtype, "cpu", quantization=trained or quantization)
    dequantize(model)
    for parameter in model.parameters() if computed_in not in ("", dtype) else ():
        parameter.data = parameter.data.to(getattr(torch, dtype))
    if is_adapter(source):
        merge_adapter(model, source, kept)
    return model


def _published(model: PreTrainedModel, dtype: str) -> dict[str, Tensor]:
    from gvm_stream.learner.distributed.sharding import weights_of
    from gvm_stream.models.loading import skeleton
    from gvm_stream.stream.weights.causal_lm import checkpoint_names

    return checkpoint_names(skeleton(model.config), weights_of(model, dtype))


def _save(weights: dict[str, Tensor], folder: Path) -> None:
    from safetensors import SafetensorError
    from safetensors.torch import save_file

    try:
        save_file({name: tensor.contiguous() for name, tensor in weights.items()}, folder / WEIGHTS, {"format": "pt"})
    except SafetensorError as error:
        raise ModelError(f"the weights cannot be written to {folder}: {error}") from error
    shutil.copymode(folder / "config.json", folder / WEIGHTS)  # safetensors lets only the owner read


def _usage(out: Path, *, adapter: bool) -> str:
    """Return the model card of an export as lines for the terminal."""
    from gvm_stream.learner.checkpoints.model_card import ADAPTER_NOTE, statements
    from gvm_stream.models.files import RECORD

    try:
        stated = statements(json.loads((out / RECORD).read_bytes()))
    except (ValueError, KeyError, TypeError) as error:
        raise ModelError(f"{out / RECORD} is damaged, as in the checkpoint: {error!r}") from error
    lines = [f"Format its prompts as in training (see README.md and {RECORD} there):"]
    lines += [f"  {label} {plain(value)}" if value else f"  {label}" for label, value in stated]
    return "\n".join([*lines, ADAPTER_NOTE] if adapter else lines) + "\n"
