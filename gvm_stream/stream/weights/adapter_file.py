"""A LoRA adapter as one safetensors file: peft's tensors, with its configuration in the metadata."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, NamedTuple

from safetensors import safe_open

from gvm_stream.errors import WeightsError
from gvm_stream.models.files import ADAPTER, split_revision
from gvm_stream.stream.weights.checksums import open_weights

if TYPE_CHECKING:
    from transformers import PreTrainedModel

CONFIG = "adapter_config"
"""Entry in the metadata of a published adapter that has peft's configuration of it, as JSON."""
TENSORS = "adapter_model.safetensors"
_SCALING = ("lora_alpha", "use_rslora", "alpha_pattern")


class AdapterHeader(NamedTuple):
    config: dict[str, Any]
    shapes: dict[str, list[int]]


def read_header(path: Path, loaded: AdapterHeader | None = None) -> AdapterHeader:
    """Raise WeightsError if the file is no adapter, or differs from the `loaded` one in more than its values."""
    with open_weights(path, "np") as file:
        shapes = {name: file.get_slice(name).get_shape() for name in file.keys()}  # noqa: SIM118 (not a dict)
        config = (file.metadata() or {}).get(CONFIG)
    if not config:
        raise WeightsError(f"the weights file {path} has whole weights; an adapter was expected")
    header = AdapterHeader(json.loads(config), shapes)
    if loaded:
        old, new = (one.shapes | {key: one.config.get(key) for key in _SCALING} for one in (loaded, header))
        if name := min((name for name in old | new if old.get(name) != new.get(name)), default=""):
            raise WeightsError(f"the adapter {path} has {name} as {new.get(name)}, expected {old.get(name)}")
    return header


def is_adapter_file(path: Path) -> bool:
    try:
        return bool(read_header(path))
    except WeightsError:
        return False


def write_adapter_folder(path: Path, folder: Path, base: str = "") -> None:
    """Write the adapter file at `path` into an existing folder, as peft saves an adapter of the model `base`. Several
    processes may do so at once."""
    config = read_header(path).config | {"inference_mode": True}
    if base:
        config["base_model_name_or_path"], config["revision"] = split_revision(base)
    with TemporaryDirectory(dir=folder) as partial:
        Path(partial, ADAPTER).write_text(json.dumps(config, indent=2))
        shutil.copyfile(path, Path(partial, TENSORS))
        for name in (TENSORS, ADAPTER):
            os.replace(Path(partial, name), folder / name)


@contextmanager
def as_folder(path: Path) -> Iterator[str]:
    """Give a temporary folder from which peft and vLLM load the adapter file at `path`."""
    with TemporaryDirectory(prefix="gvm-stream-") as folder:
        Path(folder, ADAPTER).write_text(json.dumps(read_header(path).config))
        Path(folder, TENSORS).symlink_to(path.resolve())
        yield folder


@contextmanager
def as_file(source: str) -> Iterator[Path]:
    """Give the adapter in a folder or on the hub as a temporary file, with the names that the learner publishes."""
    from peft import get_peft_model_state_dict
    from safetensors.torch import save_file

    from gvm_stream.models.adapters import NAME, load_adapter
    from gvm_stream.models.loading import load_base

    wrapper = load_adapter(load_base(source, "auto")[0], source)
    config = json.dumps(wrapper.peft_config[NAME].to_dict(), default=sorted)
    with TemporaryDirectory(prefix="gvm-stream-") as folder:
        path = Path(folder, TENSORS)
        save_file(get_peft_model_state_dict(wrapper, save_embedding_layers=False), path, {CONFIG: config})
        del wrapper
        yield path


class AdapterLoader:
    """Keeps the newest of a run's adapters in a model of transformers, for inference."""

    def __init__(self, model: PreTrainedModel) -> None:
        self._model = model
        self._loaded: AdapterHeader | None = None

    def load(self, path: Path) -> None:
        """Raise WeightsError before anything is changed, or ModelError if the first adapter does not fit the model."""
        from gvm_stream.models.adapters import NAME, PREFIX, load_adapter

        header = read_header(path, self._loaded)
        if not self._loaded:
            with as_folder(path) as folder:
                load_adapter(self._model, folder).requires_grad_(False).train(False)
            self._loaded = header
            return
        factors = {PREFIX + name.replace(f".{NAME}", ""): one for name, one in self._model.named_parameters()}
        with safe_open(path, "pt") as file:
            for name in header.shapes:
                factors[name].copy_(file.get_tensor(name))
