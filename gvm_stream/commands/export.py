"""`gvm-stream export`: write the model of a run for serving. Heavy imports happen inside the functions."""

from __future__ import annotations

import argparse
import json
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from gvm_stream.commands.arguments import require_access
from gvm_stream.errors import ConfigError, ModelError
from gvm_stream.files import checkpoint_folders

if TYPE_CHECKING:
    from gvm_stream.config import Config

WEIGHTS = "model.safetensors"
DTYPES = ("bfloat16", "float16", "float32")
TRAINING_FILES = ("trainer", "manifest.json", "state.json")


def add_command(parser: argparse.ArgumentParser) -> None:
    """Set up `parser` as the parser of `gvm-stream export`."""
    parser.add_argument("run", type=Path, metavar="DIR", help="directory of a run")
    parser.add_argument("out", type=Path, metavar="OUT", help="new folder for the model and its tokenizer")
    which = parser.add_mutually_exclusive_group()
    which.add_argument("--last", action="store_true", help="the newest checkpoint (default)")
    which.add_argument("--best", action="store_true", help="the model with the highest held-out accuracy")
    form = parser.add_mutually_exclusive_group()
    form.add_argument("--adapter", action="store_true", help="the LoRA adapter alone, not merged into the weights")
    form.add_argument("--dtype", choices=DTYPES, help="type of the weights (default: that of model.path)")
    parser.set_defaults(command=_export)


def checkpoint_of(run: Path, *, best: bool = False) -> Path:
    """Return the newest checkpoint of a run, or its best model: as a checkpoint if one of that batch is kept."""
    folder = run / "checkpoints"
    require_access(folder)
    kept = dict(checkpoint_folders(folder))
    if best and (folder / "best" / "state.json").is_file():
        return kept.get(json.loads((folder / "best" / "state.json").read_bytes())["step"], folder / "best")
    if best or not kept:
        raise ConfigError(f"the run in {run} has no {'evaluated model' if best else 'checkpoint'} yet")
    return kept[max(kept)]


def write_model(config: Config, source: str, folder: Path, dtype: str) -> None:
    """Write a model, or an adapter merged into its base, as transformers and vLLM load it."""
    from safetensors import SafetensorError
    from safetensors.torch import save_file
    from transformers.utils.logging import disable_progress_bar

    from gvm_stream.learner.distributed import weights_of
    from gvm_stream.learner.model import load_model
    from gvm_stream.models.adapters import merge_adapter
    from gvm_stream.models.description import description, write_description
    from gvm_stream.models.files import ADAPTER, base_of, is_adapter, read_settings
    from gvm_stream.models.loading import skeleton
    from gvm_stream.weights.causal_lm import checkpoint_names

    disable_progress_bar()
    try:
        base = base_of(source)
    except ModelError as error:  # the run may have been made on another machine
        base = base_of(config.model.source)
        if Path(base).name != Path(read_settings(source, ADAPTER).get("base_model_name_or_path") or "").name:
            raise
        sys.stderr.write(f"warning: {error}; {base!r} is taken for it\n")
    model = load_model(base, dtype, "cpu")
    if is_adapter(source):
        merge_adapter(model, source)
    write_description(description(model, source), folder)
    weights = checkpoint_names(skeleton(model.config), weights_of(model))
    try:
        save_file({name: tensor.contiguous() for name, tensor in weights.items()}, folder / WEIGHTS, {"format": "pt"})
    except SafetensorError as error:
        raise ModelError(f"the weights cannot be written to {folder}: {error}") from error
    shutil.copymode(folder / "config.json", folder / WEIGHTS)  # safetensors lets only the owner read


def _export(options: argparse.Namespace, overrides: list[str]) -> int:
    from gvm_stream.config.file import load_config
    from gvm_stream.models.files import is_adapter, text_settings

    run, out = options.run.parent if options.run.is_file() else options.run, options.out.absolute()
    config, source = load_config(options.run, overrides), checkpoint_of(run, best=options.best)
    if out.exists() and (not out.is_dir() or any(out.iterdir())):
        raise ConfigError(f"{options.out} exists and is not overwritten; expected a new or empty folder")
    if options.adapter and not is_adapter(str(source)):
        why = (
            "is kept merged; leave out --adapter or --best" if config.learner.lora_rank else "was not trained with LoRA"
        )
        raise ConfigError(f"--adapter: {source} {why}")
    original = text_settings(config.model.source)
    dtype = options.dtype or original.get("dtype") or original.get("torch_dtype") or ("float32" if original else None)
    if not options.adapter and dtype not in DTYPES:
        raise ConfigError(f"the type of the weights of model.path = {config.model.path!r} is not known; give --dtype")
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(prefix=".partial-", dir=out.parent) as beside:  # OUT is complete or not there
            folder = Path(beside) / out.name
            if options.adapter:
                shutil.copytree(source, folder, ignore=shutil.ignore_patterns(*TRAINING_FILES))
            else:
                write_model(config, str(source), folder, str(dtype))
            folder.replace(out)
    except OSError as error:
        raise ConfigError(f"{options.out} cannot be written: {error.strerror or error}") from error
    sys.stdout.write(f"{source} is written to {options.out}, {'as an adapter' if options.adapter else f'in {dtype}'}\n")
    return 0
