"""Prefix sharing: the models that support it, and its hook in transformers' attention interface."""

from __future__ import annotations

import sys
from copy import copy
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from transformers import AttentionInterface, AttentionMaskInterface, PreTrainedModel

from gvm_stream.common.gpu_info import BFLOAT16
from gvm_stream.dependencies.private_names import attention_kernel
from gvm_stream.models import packed_attention
from gvm_stream.models.kernels import avoid_cudnn_attention
from gvm_stream.models.loading import text_model
from gvm_stream.models.precision import fast_attention

TYPES = {
    *("llama", "mistral", "qwen2", "qwen3", "qwen3_moe", "gemma2", "gemma3_text", "granite", "phi", "phi3", "olmo2"),
    *("gpt_oss", "smollm3", "mixtral", "ministral", "gemma", "olmo3", "olmoe", "glm4", "cohere2", "starcoder2"),
    *("qwen2_5_vl_text", "qwen3_vl_text"),
}
"""Types of text models whose tokens meet only in attention, which gets the sliding window as an argument and takes the
order from position ids. The tests compare each with separate rows."""
KERNELS = ("sdpa", "eager", "flex_attention")
HOOKED = "shared_prefixes_{}"
"""Name of a kernel with the hook, by its number. transformers would take one that has "sdpa" in it for that kernel."""


def sharing_problem(model: PreTrainedModel, kernel: str = "auto") -> str:
    """Return why a model, which needs no weights, cannot share prefixes with this kernel or its own; else nothing."""
    config = model.config.get_text_config()
    kinds = set(getattr(config, "layer_types", None) or ()) - {"full_attention", "sliding_attention"}
    if kinds or any(isinstance(module, nn.Conv1d) for module in text_model(model).modules()):
        return f"{type(model).__name__} has layers other than attention ({', '.join(sorted(kinds)) or 'conv'})"
    if config.model_type not in TYPES:
        return f"prefix trees have not been tested with {type(model).__name__}"
    kernel = kernel_of(model) if kernel == "auto" else kernel
    return "" if kernel in KERNELS else f'the kernel "{kernel}" takes no mask'


def kernel_of(model: PreTrainedModel) -> str:
    """Return the name of the kernel for attention, with or without the hook."""
    name = attention_kernel(model.config.get_text_config())
    return {HOOKED.format(number): kernel for number, kernel in enumerate(KERNELS)}.get(name, name)


def hook_attention(model: PreTrainedModel) -> None:
    """Let a model without a `sharing_problem` take the argument `shared_attention`, which then is called in the place
    of its kernel: with the kernel's name, the kernel, the module, queries, keys, values and the kernel's options.
    Without that argument, the model computes as before."""
    kernel = kernel_of(model)
    name = HOOKED.format(KERNELS.index(kernel))
    AttentionInterface.register(name, partial(_attention, kernel))
    AttentionMaskInterface.register(name, AttentionMaskInterface()[kernel])
    model.set_attn_implementation(name if model.config.get_text_config() is model.config else {"text_config": name})


def keep_attention_fused(model: PreTrainedModel, dtype: torch.dtype, device: torch.device) -> None:
    """Keep sdpa on a GPU from falling back to the kernel whose memory is quadratic in the length, and from cuDNN."""
    avoid_cudnn_attention()
    if device.type == "cuda" and kernel_of(model) == "sdpa" and not has_flash_attention(dtype, device):
        hook_attention(model)


def has_flash_attention(dtype: torch.dtype, device: torch.device) -> bool:
    return dtype != torch.float32 and torch.cuda.get_device_capability(device)[0] >= BFLOAT16


def has_packed_attention(model: PreTrainedModel, dtype: torch.dtype, device: torch.device) -> bool:
    """Return whether the prefix trees of a model take `packed_attention` in passes of this type."""
    text = model.config.get_text_config()
    head_size = getattr(text, "head_dim", None) or text.hidden_size // text.num_attention_heads
    return (
        kernel_of(model) == "sdpa"
        and packed_attention.is_available(device)
        and packed_attention.takes(dtype, head_size)
    )


_KERNELS = AttentionInterface()


def _memory_efficient(
    module: nn.Module, query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None, **options: object
) -> tuple[Tensor, None]:
    """Call sdpa as its memory-efficient kernel needs it: with keys and values for every head, and not in bfloat16."""
    dtype = torch.float16 if value.dtype == torch.float16 else torch.float32
    ungrouped = copy(module)
    vars(ungrouped)["num_key_value_groups"] = 1
    keys, values = (one.to(dtype).repeat_interleave(query.shape[1] // one.shape[1], 1) for one in (key, value))
    mask = mask.to(dtype) if mask is not None and mask.is_floating_point() else mask
    with torch.autocast("cuda", enabled=False):
        output, _ = _KERNELS["sdpa"](ungrouped, query.to(dtype), keys, values, mask, **options)
    return output.to(value.dtype), None


def _attention(
    name: str,
    module: nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: object,
    shared_attention: Any = None,  # noqa: ANN401
    **options: Any,  # noqa: ANN401
) -> Any:  # noqa: ANN401
    paths = getattr(shared_attention, "paths", None)
    if name == "sdpa" and paths is not None and packed_attention.takes(value.dtype, value.shape[-1]):
        scale, window = options.get("scaling"), options.get("sliding_window")
        return packed_attention.packed_attention(paths, query, key, value, scale, window), None
    kernel = sys.modules[module.forward.__module__].eager_attention_forward if name == "eager" else _KERNELS[name]
    if name == "sdpa" and query.is_cuda and not has_flash_attention(value.dtype, value.device):
        kernel = _memory_efficient
    with fast_attention(query):
        if shared_attention is None:
            return kernel(module, query, key, value, attention_mask, **options)
        return shared_attention(name, kernel, module, query, key, value, **options), None
