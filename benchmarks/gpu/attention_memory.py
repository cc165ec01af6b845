"""The shared memory that vLLM's attention kernel needs on a T4, in bytes. This needs no GPU.

Below compute capability 8, vLLM has neither FlashAttention nor FlashInfer, and takes its Triton kernel in float16 and
in float32. Triton compiles it here for a T4 and a prefill, which has the largest tiles. The kernel cannot start if it
needs more than `available`.

    python -m benchmarks.gpu.attention_memory [--head-sizes 64 128 256] [--dtypes float16 float32]
"""

from __future__ import annotations

from collections.abc import Callable
from types import ModuleType, SimpleNamespace
from typing import TYPE_CHECKING, Any

from benchmarks.common.report import finish, parser
from gvm_stream.producers.engines.vllm import environment

if TYPE_CHECKING:
    from triton import JITFunction

CAPABILITY, WARP = 75, 32
AVAILABLE = 65536
"""Bytes of shared memory that a block of threads can have on a T4."""
QUERY_HEADS, KEY_HEADS, BLOCK, TOKENS = 8, 2, 16, 64


class CompileOnly:
    """Takes the place of a kernel, and compiles it for the arguments of a launch."""

    def __init__(self, kernel: JITFunction) -> None:
        self._kernel = kernel
        self.compiled: Any = None

    def __getitem__(self, grid: tuple[int, ...]) -> Callable[..., None]:
        def launch(**arguments: object) -> None:
            self.compiled = self._kernel.run(grid=grid, warmup=True, **arguments)

        return launch


def attention_for_t4() -> ModuleType:
    """Import the module of vLLM's kernel, with a Triton that compiles for a T4."""
    environment.prepare()
    import triton
    from triton.backends.compiler import GPUTarget
    from vllm import triton_utils

    target = GPUTarget("cuda", CAPABILITY, WARP)
    driver = SimpleNamespace(
        get_current_target=lambda: target, get_current_device=lambda: 0, get_current_stream=lambda device: 0
    )
    triton.runtime.driver.set_active(driver)
    triton_utils.triton = triton  # without a GPU, vLLM has placeholders here
    triton_utils.tl = triton.language
    from vllm.v1.attention.ops import triton_unified_attention as attention

    attention.kernel_unified_attention = CompileOnly(attention.kernel_unified_attention)
    return attention


def compile_prefill(attention: ModuleType, head_size: int, dtype: str) -> dict[str, Any]:
    import torch

    queries = torch.zeros(TOKENS, QUERY_HEADS, head_size, dtype=getattr(torch, dtype))
    cache = queries.new_zeros(TOKENS // BLOCK, KEY_HEADS, BLOCK, 2 * head_size)
    keys, values = cache.transpose(1, 2).split(head_size, dim=-1)
    attention.unified_attention(
        q=queries,
        k=keys,
        v=values,
        out=torch.zeros_like(queries),
        cu_seqlens_q=torch.tensor([0, TOKENS // 2, TOKENS], dtype=torch.int32),
        max_seqlen_q=TOKENS // 2,
        seqused_k=torch.full((2,), TOKENS // 2, dtype=torch.int32),
        max_seqlen_k=TOKENS // 2,
        softmax_scale=head_size**-0.5,
        causal=True,
        window_size=(-1, -1),
        block_table=torch.zeros(2, BLOCK, dtype=torch.int32),
        softcap=0,
        q_descale=None,
        k_descale=torch.ones(1),
        v_descale=torch.ones(1),
    )
    compiled = attention.kernel_unified_attention.compiled
    return {
        "dtype": dtype,
        "head_size": head_size,
        "shared_bytes": compiled.metadata.shared,
        "tensor_cores": "mma.sync" in compiled.asm["ptx"],
    }


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("--head-sizes", type=int, nargs="+", default=[64, 128, 256])
    arguments.add_argument("--dtypes", nargs="+", choices=["float16", "float32"], default=["float16", "float32"])
    options = arguments.parse_args()
    attention = attention_for_t4()
    kernels = [compile_prefill(attention, size, dtype) for dtype in options.dtypes for size in options.head_sizes]
    finish({"benchmark": "attention_memory", "available": AVAILABLE, "kernels": kernels}, as_json=options.json)


if __name__ == "__main__":
    main()
