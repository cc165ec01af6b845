"""Adapters of peft inside a model: loading one, and adding a LoRA adapter to the weights, one tensor at a time."""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from functools import partial
from importlib.util import find_spec
from itertools import product
from typing import Any

import torch
from safetensors import SafetensorError
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.func import functional_call
from transformers import PreTrainedModel

from gvm_stream.dependencies.installed import install_advice
from gvm_stream.errors import ConfigError, ModelError
from gvm_stream.models.files import split_revision
from gvm_stream.models.loading import has_text_class, text_model
from gvm_stream.models.quantized_layers import dequantize
from gvm_stream.models.stochastic_rounding import KeptUpdate, rounded

NAME = "default"
"""Name of the adapter in the model."""
PREFIX = "base_model.model."
"""Prefix of the tensor names in an adapter's file."""
MERGE_BLOCK = 256
"""Number of rows, and half that of columns, that a thread of a CPU merges at a time, within its cache."""
_INERT = re.compile("base_layer|lora_A|lora_embedding_B")
"""Tensors of an adapter that may be non-zero without changing the model: base weights, and the random LoRA factor."""


def has_adapter(model: PreTrainedModel) -> bool:
    return bool(getattr(model, "peft_config", None))


def inject(model: PreTrainedModel, config: Any) -> Any:  # noqa: ANN401
    """Put a new adapter into the layers of `model`, in float32, and return peft's wrapper of the model."""
    from peft import PeftModel

    names = deepcopy(config.target_modules)
    with warnings.catch_warnings(action="ignore", category=UserWarning):  # peft warns about settings that it fixes
        wrapper = PeftModel(model, config, NAME)
    config.target_modules = names  # peft shortens them, and would later take a short name for that of the experts
    return wrapper


def load_adapter(model: PreTrainedModel, source: str) -> Any:  # noqa: ANN401
    """Put the adapter at `source` into the layers of `model`, in float32 and trainable, and return peft's wrapper of
    the model. Raise ModelError if the adapter has missing or unexpected tensors."""
    if find_spec("peft") is None:
        raise ConfigError(f"the adapter {source!r} needs peft, which is not installed: {install_advice('lora')}")
    import peft

    name, revision = split_revision(source)
    ends = (model.get_input_embeddings(), model.get_output_embeddings())
    tied = tuple(f"{PREFIX}{path}." for path, module in model.named_modules() if module in ends and is_tied(model))
    try:
        with warnings.catch_warnings(action="ignore", category=UserWarning):  # peft's warnings become errors below
            config: Any = peft.PeftConfig.from_pretrained(name, revision=revision)
            tensors = peft.load_peft_weights(name, device="cpu", revision=revision)
            tensors = _for_whole_model(model, config, tensors)
            config.inference_mode = False
            if model.device.type == "meta":  # PiSSA and similar initialisations need the values of the weights
                config.init_lora_weights = True
            wrapper = inject(model, config)
            result: Any = peft.set_peft_model_state_dict(wrapper, tensors, NAME)
    except (OSError, ValueError, KeyError, TypeError, AttributeError, RuntimeError, SafetensorError) as error:
        reason = " ".join(str(error).split())[:300]
        raise ModelError(f"the adapter {source!r} cannot be loaded into its base model: {reason}") from error
    if odd := [*result.unexpected_keys, *(key for key in result.missing_keys if f".{NAME}" in key)]:
        raise ModelError(
            f"the adapter {source!r} does not fit its base model: {len(odd)} tensors are missing or have no place, the "
            f"first of them {odd[0]!r}"
        )
    if changing := [key for key in tensors if key.startswith(tied) and not _INERT.search(key) and tensors[key].any()]:
        raise ModelError(
            f"the adapter {source!r} has {changing[0].removeprefix(PREFIX)}, and the embedding and the lm_head of its "
            "base model are one tensor; merge it with peft into a model in which they are two"
        )
    return wrapper


def _for_whole_model(model: PreTrainedModel, config: Any, tensors: dict[str, Tensor]) -> dict[str, Tensor]:  # noqa: ANN401
    """Return the tensors of an adapter that was made for the text model of a multimodal checkpoint alone, as
    `AutoModelForCausalLM` loads some, by their names in the whole model. `config` is changed to go with them."""
    if not has_text_class(model.config) or not any(name.startswith(f"{PREFIX}model.layers.") for name in tensors):
        return tensors
    prefix = _text_prefix(model)
    for key in ("target_modules", "target_parameters"):
        if (names := getattr(config, key, None)) and not isinstance(names, str):
            setattr(config, key, [name.removeprefix("model.") for name in names])
    whole_names = tuple(f"{PREFIX}model.{name}." for name, _ in model.base_model.named_children())
    return {
        name if name.startswith(whole_names) else name.replace(f"{PREFIX}model.", prefix, 1): tensor
        for name, tensor in tensors.items()
    }


def for_both_classes(model: PreTrainedModel, tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors of an adapter also by their names in the text model alone, where `AutoModelForCausalLM` loads
    that. peft takes those that fit; if none does, it only warns and adds nothing."""
    if not has_text_class(model.config):
        return tensors
    prefix = _text_prefix(model)
    return tensors | {name.replace(prefix, f"{PREFIX}model."): tensor.clone() for name, tensor in tensors.items()}


def _text_prefix(model: PreTrainedModel) -> str:
    text = text_model(model)
    return next(f"{PREFIX}{name}." for name, module in model.named_modules() if module is text)


def outside_text(model: PreTrainedModel) -> str | None:
    """Return a pattern for the modules beside the text model, such as a vision tower; None if there are none."""
    text = text_model(model)
    others = [name for name, module in model.base_model.named_children() if text not in (module, model.base_model)]
    return rf".*\b({'|'.join(others)})\..*" if others else None


def merge_adapter(model: PreTrainedModel, source: str, kept: KeptUpdate | None = None) -> None:
    """Merge the adapter at `source` into the weights of `model`. Raise ModelError if that cannot be done. 4-bit
    layers are dequantised first, since quantising the sum would round most of the adapter away. `kept`
    measures what the weights have of it."""
    dequantize(model)
    wrapper = load_adapter(model, source)
    with warnings.catch_warnings(action="ignore", category=UserWarning):
        for layer in lora_layers(model):  # peft would round each sum to the nearest number
            weight = getattr(*_place(layer))
            start, weight.data = weight.data, weight.data.to(torch.float32, copy=True)
            layer.merge()
            exact, weight.data = weight.data, rounded(weight.data, start.dtype)
            if kept:
                kept.add(start, exact, weight)
        wrapper.merge_and_unload()
    vars(model).pop("peft_config", None)


def lora_layers(model: PreTrainedModel) -> list[Any]:
    """Return the LoRA layers of the model. Each adapts one weight tensor."""
    return [module for module in model.modules() if "lora_B" in dict(module.named_children())]


def adapted_tensors(model: PreTrainedModel) -> list[str]:
    """Return the names of the adapted weights, as the model without an adapter has them."""
    adapted = {id(getattr(*_place(layer))) for layer in lora_layers(model)}
    return [plain_name(name) for name, parameter in model.named_parameters() if id(parameter) in adapted]


def is_tied(model: PreTrainedModel) -> bool:
    return model.get_input_embeddings().weight is model.get_output_embeddings().weight


def plain_name(name: str) -> str:
    """Return the name that a weight has in the model without an adapter."""
    return name.replace(".base_layer", "")


def whole(tensor: Tensor) -> Tensor:
    """Return the full tensor, gathered from the ranks if it is sharded. All ranks must call this."""
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor


def iter_weights(
    model: PreTrainedModel, dtype: torch.dtype | None = None, *, reproducible: bool = False
) -> Iterator[tuple[str, Tensor]]:
    """Yield the weights by their Hugging Face names, tied ones once, rounded stochastically to `dtype` if it is given.
    An adapter is merged one tensor at a time. With `reproducible`, its factors are multiplied in float64, so that the
    rounded result does not depend on a device's order of summation. All ranks must call this."""
    precision = torch.float64 if reproducible else torch.float32
    layers = {id(getattr(*_place(layer))): layer for layer in lora_layers(model)}
    for name, tensor in _base_weights(model):
        if id(tensor) in layers:
            yield name, _merged(layers[id(tensor)], dtype or torch.float32, precision)
        else:
            yield name, rounded(tensor.detach(), dtype or tensor.dtype)


def weight_shapes(model: PreTrainedModel, dtype: torch.dtype | None) -> dict[str, Tensor]:
    """Return what `iter_weights` yields, whole and on the meta device. A model with an adapter needs a `dtype`."""
    return {
        name: torch.empty(one.shape, dtype=dtype if dtype and one.is_floating_point() else one.dtype, device="meta")
        for name, one in _base_weights(model)
    }


def _base_weights(model: PreTrainedModel) -> Iterator[tuple[str, Tensor]]:
    seen: set[int] = set()
    for name, tensor in model.state_dict(keep_vars=True).items():
        if ".lora_" not in name and id(tensor) not in seen:
            seen.add(id(tensor))
            yield plain_name(name), tensor


@contextmanager
def without_adapter(model: PreTrainedModel) -> Iterator[None]:
    """Compute with the frozen weights alone while the block runs. This does nothing to a model without an adapter.
    peft's own switch would freeze the adapter meanwhile, which FSDP does not follow."""
    with ExitStack() as stack:
        for layer in lora_layers(model):
            layer.set_scale(NAME, 0)
            stack.callback(layer.set_scale, NAME, 1)
        yield


@contextmanager
def as_merged(model: PreTrainedModel) -> Iterator[None]:
    """Compute as an engine does while the block runs: with the adapter added to the weights and the sum rounded to
    their type. Each sum exists only while its layer runs."""

    def merge(undo: ExitStack, layer: Any, inputs: object) -> None:  # noqa: ANN401
        module, name = _place(layer)
        frozen = getattr(module, name)
        setattr(module, name, nn.Parameter(_merged(layer, frozen.dtype), requires_grad=False))
        undo.callback(setattr, module, name, frozen)
        layer.set_scale(NAME, 0)
        undo.callback(layer.set_scale, NAME, 1)

    with ExitStack() as stack:
        for layer in lora_layers(model):
            undo = stack.enter_context(ExitStack())
            stack.enter_context(layer.register_forward_pre_hook(partial(merge, undo)))
            stack.enter_context(layer.register_forward_hook(lambda *_, undo=undo: undo.close()))
        yield


def _place(layer: Any) -> tuple[nn.Module, str]:  # noqa: ANN401
    """Return the module and the name of the tensor that a layer of the adapter adds to."""
    return layer.get_base_layer(), getattr(layer, "parameter_name", "weight")


@torch.no_grad()
def _merged(layer: Any, dtype: torch.dtype, precision: torch.dtype = torch.float32) -> Tensor:  # noqa: ANN401
    """Return the frozen tensor of a layer plus its part of the adapter, whole. The factors are multiplied in
    `precision`, and the sum is float32 before it is rounded stochastically to `dtype`."""
    factors = {
        f"layer.{name}": whole(factor).to(precision)
        for name, factor in layer.named_parameters()
        if name.startswith("lora_")
    }
    frozen, names = whole(getattr(*_place(layer))), [f"layer.lora_{one}.{NAME}.weight" for one in "AB"]
    if not (frozen.is_cpu and type(layer).__name__ == "Linear" and list(factors) == names) or layer.fan_in_fan_out:
        delta: Tensor = functional_call(_DeltaWeight(layer), factors, tie_weights=False).float()
        return rounded(delta.add_(frozen), dtype)
    (a, b), merged = factors.values(), torch.empty(frozen.shape, dtype=dtype)
    height, width = MERGE_BLOCK * torch.get_num_threads(), 2 * MERGE_BLOCK
    for row, column in product(range(0, len(b), height), range(0, a.shape[1], width)):
        rows, columns = slice(row, row + height), slice(column, column + width)
        update = (b[rows] @ a[:, columns]).mul_(layer.scaling[NAME]).float()
        merged[rows, columns] = rounded(update.add_(frozen[rows, columns]), dtype, row, column)
    return merged


class _DeltaWeight(nn.Module):
    """The weight update of a LoRA layer, as a module, so that `functional_call` can substitute its factors."""

    def __init__(self, layer: Any) -> None:  # noqa: ANN401
        super().__init__()
        self.layer = layer

    def __call__(self) -> Any:  # noqa: ANN401 (not `forward`, which profilers would take for a part of the model)
        return self.layer.get_delta_weight(NAME)
