"""The logits with which the self-test compares an engine: one forward pass on the CPU, over a published file."""

from __future__ import annotations

import multiprocessing
import os
import sys
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import torch
from safetensors.torch import load_file
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence
from transformers.utils.logging import disable_progress_bar

from gvm_stream.models.loading import load_base
from gvm_stream.models.precision import dithered, fast_products
from gvm_stream.producers.engine import Float32

BYTES_PER_THREAD = 1 << 30
"""The pass gets a thread for so many bytes of weights, as far as there are processors."""
DITHERED = 3
"""Every so many rows are computed twice, to measure rounding."""


def reference_logits(source: str, weights: Path, dtype: str, rows: list[list[int]]) -> tuple[Tensor, float]:
    """Return the logits, float32 [rows, length, V], of the model at `source` with the file `weights`, and the mean
    change in nats that rounding makes to the log-prob of a likely token, which is 0 in float32. The file is mapped into
    memory, and the model's own weights are not read."""
    if "vllm.model_executor.models.transformers" in sys.modules:
        # vLLM runs some families by the classes of transformers, which it changes for the whole process.
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), disable_progress_bar) as pool:
            logits, rounding = pool.submit(_forward, source, weights, dtype, rows).result()
    else:
        logits, rounding = _forward(source, weights, dtype, rows)
    return torch.from_numpy(logits), rounding


@torch.no_grad()
def _forward(source: str, weights: Path, dtype: str, rows: list[list[int]]) -> tuple[Float32, float]:
    model, _ = load_base(source, getattr(torch, dtype), load_file(weights))
    tokens = pad_sequence([torch.tensor(row[:-1]) for row in rows], batch_first=True, padding_value=rows[0][0])
    copies = tokens[::DITHERED] if dtype == "bfloat16" else tokens[:0]
    threads = torch.get_num_threads()
    torch.set_num_threads(max(threads, min(weights.stat().st_size // BYTES_PER_THREAD, len(os.sched_getaffinity(0)))))
    try:
        with dithered(model, first_row=len(rows)), fast_products(model.device, dtype):
            both = model(input_ids=torch.cat([tokens, copies]), use_cache=False).logits.float()
    finally:
        torch.set_num_threads(threads)
    logits, again = both[: len(rows)], both[len(rows) :]
    if not len(again):
        return logits.numpy(), 0.0
    changes = (logits[::DITHERED].log_softmax(-1) - again.log_softmax(-1)).abs()
    return logits.numpy(), float((changes * (again / 2).softmax(-1)).sum(-1).mean())
