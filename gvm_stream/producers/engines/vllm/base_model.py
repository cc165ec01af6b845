"""Gives vLLM a 4-bit base model in a form that it can hold."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

from gvm_stream.config.rules.engine import vllm_holds_4_bits
from gvm_stream.models.files import copy_small_files
from gvm_stream.models.loading import load_base, skeleton
from gvm_stream.models.quantization import stored_quantization
from gvm_stream.models.quantized_layers import dequantize
from gvm_stream.stream.weights.tensor_file import TensorStream


@contextmanager
def base_for_vllm(source: str, dtype: str) -> Iterator[str]:
    """Give the source from which vLLM is to load while the block runs. Where vLLM cannot hold 4 bits, it has the
    dequantised weights, which compute the same."""
    if not stored_quantization(source) or vllm_holds_4_bits(dtype):
        yield source
        return
    with TemporaryDirectory(prefix="gvm-stream-") as folder:
        copy_small_files(source, Path(folder))
        model, _ = load_base(source, getattr(torch, dtype), device="cuda" if torch.cuda.is_available() else "cpu")
        dequantize(model)
        model.config.save_pretrained(folder)
        TensorStream.of(model, skeleton(model.config), model.dtype).write(Path(folder, "model.safetensors"))
        del model
        gc.collect()
        torch.cuda.empty_cache()
        yield folder
