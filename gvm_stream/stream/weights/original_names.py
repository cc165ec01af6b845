"""Gives trained weights the tensor names and dtypes of the original's safetensors files, for an export.

transformers renames some tensors when it loads them, stores tied ones once, and drops those that it does not use, such
as the layers for multi-token prediction. Other programs expect what the original has.
"""

from __future__ import annotations

import math
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor
from transformers import PreTrainedModel

from gvm_stream.models.files import read_settings, small_files
from gvm_stream.models.loading import load_base, skeleton
from gvm_stream.models.stochastic_rounding import KeptUpdate, as_evaluated, rounded
from gvm_stream.stream.weights.causal_lm import checkpoint_names

_DTYPES = {"F32": "float32", "F16": "float16", "BF16": "bfloat16"}


class _Header(NamedTuple):
    file: Path
    dtype: str
    shape: tuple[int, ...]


class OriginalWeights:
    """The tensors of a whole model. There are none if its safetensors files are not on this machine."""

    def __init__(self, source: str) -> None:
        self._source, self._headers = source, dict[str, _Header]()
        shards = read_settings(source, "model.safetensors.index.json").get("weight_map", {}).values()
        try:
            for path in {small_files(source) / name for name in shards or ["model.safetensors"]}:
                with safe_open(path, framework="pt") as file:
                    parts = {name: file.get_slice(name) for name in file.keys()}  # noqa: SIM118 (not a dict)
                    self._headers |= {k: _Header(path, v.get_dtype(), tuple(v.get_shape())) for k, v in parts.items()}
        except (OSError, SafetensorError):
            self._headers = {}

    @property
    def dtype(self) -> str | None:
        """The torch name of the dtype that most parameters have."""
        sizes: Counter[str] = Counter()
        for header in self._headers.values():
            sizes[header.dtype] += math.prod(header.shape)
        return _DTYPES.get(sizes.most_common(1)[0][0]) if sizes else None

    def replaced_by(
        self, model: PreTrainedModel, dtype: str | None, computed_in: str = "float32", kept: KeptUpdate | None = None
    ) -> dict[str, Tensor]:
        """Return the original's tensors with the values of `model` where it has them, each in `dtype` or else in its
        own. The result is empty unless every weight of `model` has a place among them. `computed_in` is the
        type in which they were evaluated, and `kept` measures what the result has of their update."""
        if not self._headers:
            return {}
        masters, naming = model.state_dict(keep_vars=True), skeleton(model.config)
        if not (trained := self._placed(masters, naming)):
            naming = load_base(self._source, "auto")[0]  # a loaded model knows which renamings its files needed
            trained = self._placed(masters, naming)
        # Rounding depends on a weight's position in the model, whose tensors the files may hold split or transposed.
        low = {} if computed_in == "float32" else self._placed(_rounded_once(masters, computed_in), naming)
        tensors, uses = {}, Counter(map(id, trained.values()))
        for name, header in self._headers.items() if trained else ():
            with safe_open(header.file, framework="pt") as file:
                stored = file.get_tensor(name)
            tied = name in trained and uses[id(trained[name])] > 1  # safetensors refuses tensors that share memory
            value = trained.pop(name, stored).detach()
            if value.itemsize < stored.itemsize and torch.equal(value, stored.to(value.dtype)):
                value = stored  # a frozen tensor that was rounded by loading
            kind = getattr(torch, dtype) if dtype and stored.is_floating_point() else stored.dtype
            tensors[name] = as_evaluated(value, low.pop(name, value), stored, kind).to(kind, copy=tied).contiguous()
            if kept and stored.is_floating_point():
                kept.add(stored, value, tensors[name], getattr(torch, computed_in))
        return tensors

    def _placed(self, state: dict[str, Tensor], naming: PreTrainedModel) -> dict[str, Tensor]:
        """Return the weights of a model by the original's names, reverting the renamings of `naming`; empty if one has
        no place. Of tied weights, one name is enough."""
        weights, placed = checkpoint_names(naming, state), {}
        for name, weight in weights.items():
            stored = name if name in self._headers else name.removeprefix(f"{naming.base_model_prefix}.")  # as in GPT-2
            if stored in self._headers and self._headers[stored].shape == weight.shape:
                placed[stored] = weight
        return placed if {*map(id, placed.values())} == {*map(id, weights.values())} else {}


def _rounded_once(weights: dict[str, Tensor], dtype: str) -> dict[str, Tensor]:
    """Return the weights in `dtype`. Tied ones are still one tensor."""
    distinct = {id(weight): weight for weight in weights.values()}
    copies = {key: rounded(weight.detach(), getattr(torch, dtype)) for key, weight in distinct.items()}
    return {name: copies[id(weight)] for name, weight in weights.items()}
