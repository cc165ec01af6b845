"""Loads a Hugging Face causal LM for the engine, and replaces its weights in place."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from weakref import WeakKeyDictionary

import torch
from safetensors import SafetensorError
from torch import Tensor, nn
from transformers import PreTrainedModel
from transformers.core_model_loading import revert_weight_conversion

from gvm_stream.errors import ModelError, WeightsError
from gvm_stream.models.files import max_positions
from gvm_stream.models.loading import load_base, load_skeleton, skeleton
from gvm_stream.models.prefix_sharing import keep_attention_fused
from gvm_stream.stream.weights.checksums import open_weights
from gvm_stream.stream.weights.gpu_handle import handle_in, tensors_on_gpu

FLOATING = ("F64", "F32", "F16", "BF16")
_published: WeakKeyDictionary[PreTrainedModel, Shapes] = WeakKeyDictionary()


def load_whole(path: str, dtype: torch.dtype, quantization: str, device: str) -> PreTrainedModel:
    """Return the model of `load_base`. Raise `ModelError` if it cannot be loaded or lacks a weight."""
    try:
        model, missing = load_base(path, dtype, quantization=quantization, device=device)
    except (OSError, ValueError, RuntimeError, ImportError, SafetensorError) as problem:
        reason = " ".join(str(problem).split())
        raise ModelError(f"model.path = {path!r} cannot be loaded as a causal language model: {reason}") from problem
    if missing:  # transformers would use random numbers for them
        raise ModelError(
            f"the checkpoint {path!r} lacks {_first_names(missing)}; all weights of the model were expected"
        )
    return model


def load_causal_lm(
    path: str, *, dtype: torch.dtype, device: torch.device, max_length: int, quantization: str = ""
) -> PreTrainedModel:
    """Load the model at `path` (a checkpoint folder or hub name) for inference on sequences of up to `max_length`
    tokens. Raise `ModelError` if it cannot be loaded or is not supported. Of an adapter, this is the base model."""
    model = load_whole(path, dtype, quantization, str(device))
    positions = max_positions(model.config.get_text_config().to_dict())
    if positions is not None and positions < max_length:
        raise ModelError(f"the model {path!r} has {positions} positions; at least max_length = {max_length} expected")
    if reason := batching_problem(model):
        raise ModelError(f"model.path = {path!r}: {reason}")
    model.requires_grad_(False)
    nn.Module.to(model, device)  # in place; the override of transformers is not typed
    keep_attention_fused(model, dtype, device)
    return model


def batching_problem(model: PreTrainedModel) -> str:
    """Return why the transformers engine cannot generate with a model, or an empty string."""
    if "position_ids" in inspect.signature(model.forward).parameters:
        return ""
    return f'{type(model).__name__} does not support position ids, which producer.engine = "transformers" needs'


def copy_weights(model: PreTrainedModel, path: Path) -> None:
    """Overwrite the weights of `model` with those of a safetensors file, cast to the model's dtype. Raise
    `WeightsError` before anything is changed if the file does not fit the model (see `check_weights_file`)."""
    weights = model.state_dict(keep_vars=True)
    if model not in _published:  # they have the usual names, whatever the model's own files have
        _published[model] = shapes_of(skeleton(model.config))
    expected = _published[model]
    check_weights_file(expected, path)
    handle = handle_in(path)
    with tensors_on_gpu(handle, path.parent, model.device) if handle else nullcontext(mapped(path)) as found:
        if weights.keys() != expected.shapes.keys():
            on_host = {name: tensor.cpu() for name, tensor in found.items()}
            found = (
                type(model)
                .from_pretrained(None, config=model.config, state_dict=on_host, dtype=model.dtype, use_kernels=False)
                .state_dict()
            )
        for name, weight in found.items():
            weights[name].copy_(weight)


def mapped(path: Path) -> dict[str, Tensor]:
    """Return the tensors of a safetensors file, mapped into memory. The file may be deleted while they are in use."""
    with open_weights(path) as file:
        return {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118 (not a dict)


def checkpoint_names(model: PreTrainedModel, weights: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the weights of `model` by the names that its checkpoints have.

    transformers holds some models in another form than their checkpoints, for example all experts of a layer in one
    tensor. Engines know the form of the checkpoints only. Tensors that are the same in both are not copied.
    """
    return dict(revert_weight_conversion(model, dict(weights)))


@dataclass(frozen=True)
class Shapes:
    """Names and shapes of the tensors that a file with all weights of a model must hold."""

    shapes: dict[str, tuple[int, ...]]
    tied: list[frozenset[str]]
    """Sets of names of the same tensor. Each name is in exactly one set, and a file needs one name of each."""


def shapes_of(model: PreTrainedModel) -> Shapes:
    weights = checkpoint_names(model, model.state_dict(keep_vars=True))
    same: dict[int, set[str]] = {}
    for name, weight in weights.items():
        same.setdefault(id(weight), set()).add(name)
    return Shapes({name: tuple(weight.shape) for name, weight in weights.items()}, [*map(frozenset, same.values())])


def expected_shapes(path: str) -> Shapes:
    """Return the names and shapes of the weights of the model at `path` (a checkpoint folder or hub name) without
    loading them. Raise `ModelError` if its configuration cannot be loaded."""
    return shapes_of(load_skeleton(path))


def check_weights_file(expected: Shapes, path: Path) -> None:
    """Raise `WeightsError` unless a safetensors file holds exactly the expected names (of tied weights, one name is
    enough) in the expected shapes."""
    if handle := handle_in(path):  # its type is always one of the floating ones
        found = {name: (FLOATING[0], shape) for name, shape in handle.shapes.items()}
        check_tensors(expected, found, "the learner's GPU")
        return
    with open_weights(path) as file:
        parts = {name: file.get_slice(name) for name in file.keys()}  # noqa: SIM118 (not a dict)
        found = {name: (part.get_dtype(), tuple(part.get_shape())) for name, part in parts.items()}
    check_tensors(expected, found, f"the weights file {path}")


def check_tensors(expected: Shapes, found: Mapping[str, tuple[str, tuple[int, ...]]], where: str) -> None:
    """Raise `WeightsError` unless `found` has the expected names and shapes. `found` maps names of tensors to their
    dtype, as safetensors names it, and their shape; `where` says in the error message where they were found."""
    missing = [min(same) for same in expected.tied if not same & found.keys()]
    if missing:
        raise WeightsError(f"{where} lacks {_first_names(missing)}; all weights of the model were expected")
    unknown = found.keys() - expected.shapes.keys()
    if unknown:
        raise WeightsError(f"{where} holds {_first_names(unknown)}, which the model does not have")
    for name, (kind, shape) in found.items():
        if shape != expected.shapes[name] or kind not in FLOATING:
            raise WeightsError(
                f"{name} in {where} is {kind} {list(shape)}; "
                f"a floating-point tensor {list(expected.shapes[name])} was expected"
            )


def _first_names(names: set[str] | list[str]) -> str:
    first = sorted(names)[:3]
    return ", ".join(first) + (f" and {len(names) - 3} more" if len(names) > 3 else "")
