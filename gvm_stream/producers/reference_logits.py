"""The logits with which the self-test compares an engine: one forward pass on the CPU, over a published file."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence
from transformers.utils.logging import disable_progress_bar

from gvm_stream.common.processes.program import module_command
from gvm_stream.common.processes.system import usable_cpus
from gvm_stream.errors import ModelError
from gvm_stream.models.loading import load_base, load_skeleton
from gvm_stream.models.precision import dithered, fast_long_products
from gvm_stream.models.vision.hooks import hook_images, layout_argument
from gvm_stream.models.vision.processor import PromptImages
from gvm_stream.stream.weights.adapter_file import AdapterLoader, is_adapter_file

BYTES_PER_THREAD = 64 << 20
"""Bytes of weights or logits that are worth a thread."""
MAX_THREADS = 32
"""Largest number of threads. The producers of a host test their engines at the same time."""
DITHERED = 3
"""Stride of the rows that are computed twice, to measure rounding."""


def reference_logits(
    source: str,
    weights: Path,
    dtype: str,
    rows: list[list[int]],
    processor_kwargs: dict[str, Any] | None = None,
    quantization: str = "",
) -> tuple[Tensor, float]:
    """Return the logits, float32 [rows, length, V], of the model at `source` with the file `weights`, and the mean
    change in nats that rounding makes to the log-prob of a likely token. The file is mapped into memory, and the
    model's own weights are read only for an adapter, with the `quantization`. With `processor_kwargs`, all rows have
    the built-in image in one place, and the logits begin at its last token."""
    if "vllm.model_executor.models.transformers" not in sys.modules:
        return _forward(source, weights, dtype, rows, processor_kwargs, quantization)
    # vLLM runs some families by the classes of transformers, which it changes for the whole process.
    with TemporaryDirectory(prefix="gvm-stream-") as folder:
        out = f"{folder}/logits"
        command = [
            *module_command(__name__),
            source,
            str(weights),
            dtype,
            json.dumps([rows, processor_kwargs, quantization]),
            out,
        ]
        if status := subprocess.run(command, check=False).returncode:
            raise ModelError(f"the forward pass of the self-test ended with status {status}; its error is in the log")
        found = load_file(out)
        return found["logits"].clone(), float(found["rounding"])


@torch.no_grad()
def _forward(
    source: str,
    weights: Path,
    dtype: str,
    rows: list[list[int]],
    processor_kwargs: dict[str, Any] | None,
    quantization: str = "",
) -> tuple[Tensor, float]:
    adapter = is_adapter_file(weights)
    size = (
        load_skeleton(source).num_parameters() * getattr(torch, dtype).itemsize if adapter else weights.stat().st_size
    )
    if adapter:
        with threads_for(size):
            model, _ = load_base(source, getattr(torch, dtype), quantization=quantization)
        AdapterLoader(model).load(weights)
    else:
        model, _ = load_base(source, getattr(torch, dtype), load_file(weights))
    tokens = pad_sequence([torch.tensor(row[:-1]) for row in rows], batch_first=True, padding_value=rows[0][0])
    inputs: dict[str, Any] = {"input_ids": torch.cat([tokens, tokens[::DITHERED]]), "use_cache": False}
    if processor_kwargs is not None:
        hook_images(model, PromptImages(source, processor_kwargs))
        after_image = tokens.shape[1] - int((tokens[0] < 0).nonzero().max())
        inputs |= layout_argument(model, inputs["input_ids"]) | {"logits_to_keep": after_image}
    with threads_for(size):
        with dithered(model, first_row=len(rows)), fast_long_products(dtype, model):
            both = model(**inputs).logits.float()
        logits, again = both[: len(rows)], both[len(rows) :]
        changes = (logits[::DITHERED].log_softmax(-1) - again.log_softmax(-1)).abs()
        return logits, float((changes * (again / 2).softmax(-1)).sum(-1).mean())


@contextmanager
def threads_for(nbytes: int) -> Iterator[None]:
    """Let torch use the cores for work on this many bytes, whatever `producer.threads` says."""
    before = torch.get_num_threads()
    torch.set_num_threads(max(before, min(nbytes // BYTES_PER_THREAD, int(usable_cpus()), MAX_THREADS)))
    try:
        yield
    finally:
        torch.set_num_threads(before)


def _main(source: str, weights: str, dtype: str, inputs: str, out: str) -> None:
    disable_progress_bar()
    logits, rounding = _forward(source, Path(weights), dtype, *json.loads(inputs))
    save_file({"logits": logits.clone(), "rounding": torch.tensor(rounding)}, out)


if __name__ == "__main__":
    _main(*sys.argv[1:])
