"""Linear layers for the few rows that tree decoding leaves, on a CPU.

Below 16 rows, MKL's time grows as if it read the whole weight again for every three rows. A block of the weight stays
in the processor's cache meanwhile, which makes such a product up to 2.7 times as fast.
"""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor, nn

from gvm_stream.models.precision import onednn_is_exact

ROWS = range(4, 16)
BLOCK = 32
"""Number of output features in a block."""
MIN_WEIGHTS = 1 << 18
"""Size below which a whole weight stays in the cache."""


def block_linear_layers(model: nn.Module) -> None:
    """Let the large float32 layers of a model multiply in blocks, if MKL does that with AVX-512, where it was measured.
    Their weights must then be updated in place."""
    if (
        not torch.backends.mkl.is_available()  # type: ignore[no-untyped-call]
        or torch.backends.cpu.get_cpu_capability() != "AVX512"
        or onednn_is_exact()
    ):
        return
    for layer in model.modules():
        if type(layer) is nn.Linear and _divisible(layer.weight):
            layer.forward = partial(blocked_linear, weight=layer.weight, bias=layer.bias)  # type: ignore[method-assign]


def blocked_linear(inputs: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    """Return `torch.nn.functional.linear` of the arguments."""
    width = weight.shape[1]
    if inputs.numel() // width not in ROWS:
        return nn.functional.linear(inputs, weight, bias)
    blocks = weight.view(-1, BLOCK, width).mT
    products = torch.bmm(inputs.reshape(-1, width).expand(len(blocks), -1, -1), blocks)
    outputs = products.transpose(0, 1).reshape(*inputs.shape[:-1], -1)
    return outputs if bias is None else outputs.add_(bias)


def _divisible(weight: Tensor) -> bool:
    plain = weight.is_cpu and weight.dtype == torch.float32 and weight.is_contiguous()
    return plain and weight.numel() >= MIN_WEIGHTS and not len(weight) % BLOCK
