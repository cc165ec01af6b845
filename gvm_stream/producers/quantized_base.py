"""One 4-bit copy of the base model on a host, for its engines and their self-tests.

vLLM's own quantisation has only one format, and begins with the type of the files and not with `model.dtype`, so its
weights may not be the learner's. The copy has the same path at every start, since that is part of the key of vLLM's
compile cache.
"""

from __future__ import annotations

import fcntl
import gc
import os
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from safetensors import SafetensorError

from gvm_stream.config import Config
from gvm_stream.errors import ModelError
from gvm_stream.models.files import base_of, copy_small_files, small_files
from gvm_stream.models.quantization import stored_quantization
from gvm_stream.stream.weights.shared_folder import SharedFolder, opened


@contextmanager
def holding_base(config: Config) -> Iterator[Path | None]:
    """Keep the folder for the copy while the block runs. Give None if the producer has no use for one."""
    model, producer = config.model, config.producer
    wanted = producer.engine == "vllm" or (producer.engine == "transformers" and producer.self_test)
    if not (wanted and model.quantized) or stored_quantization(model.source):
        yield None
        return
    base = base_of(model.source)
    files = [file for name in ("*.safetensors", "*.bin", "config.json") for file in sorted(Path(base).glob(name))]
    key = repr([small_files(base).resolve(), *(file.stat().st_mtime_ns for file in files)])  # the hub's has the commit
    with _naming_the_key(config):
        shared = SharedFolder(producer.weights_cache, "base", key)
    with closing(shared):
        yield shared.folder


@contextmanager
def quantized_base(config: Config) -> Iterator[str]:
    """Give the source from which to load the base model: the copy, which the first caller makes, or else
    `model.source`. Raise ModelError if it cannot be made."""
    import torch

    with holding_base(config) as shared:
        if not shared:
            yield config.model.source
            return
        device = torch.device(config.producer.device)
        if config.producer.engine == "vllm":
            device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
        copy = shared / f"{config.model.quantized}-{config.model.dtype}-{device.type}"
        with _naming_the_key(config), opened(shared / "turn", os.O_CREAT) as turn:
            fcntl.flock(turn, fcntl.LOCK_EX)
            if not copy.exists():
                _write(config, str(device), shared / "partial")
                (shared / "partial").rename(copy)
                gc.collect()
                torch.cuda.empty_cache()
        try:
            yield str(copy)
        except ModelError as error:  # the user does not know the copy
            raise ModelError(str(error).replace(repr(str(copy)), repr(config.model.source))) from error


def _write(config: Config, device: str, folder: Path) -> None:
    import torch

    from gvm_stream.stream.weights.causal_lm import load_whole

    model = load_whole(config.model.source, getattr(torch, config.model.dtype), config.model.quantized, device)
    shutil.rmtree(folder, ignore_errors=True)  # of a process that was killed
    folder.mkdir()
    copy_small_files(config.model.source, folder)
    model.generation_config = type(model.generation_config)()  # an inconsistent one cannot be saved
    model.save_pretrained(folder, max_shard_size="1GB")  # each passes through main memory


@contextmanager
def _naming_the_key(config: Config) -> Iterator[None]:
    try:
        yield
    except (OSError, SafetensorError) as error:
        raise ModelError(
            f'the 4-bit base model cannot be kept in producer.weights_cache = "{config.producer.weights_cache}": '
            f"{error}; expected a folder with room for it"
        ) from error
