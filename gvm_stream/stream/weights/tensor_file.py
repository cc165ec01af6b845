"""Writes a safetensors file a piece at a time. The library's own writer needs all tensors in main memory at once."""

from __future__ import annotations

import mmap
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

import msgspec
import torch
from torch import Tensor
from torch.distributed.tensor import DTensor, Shard
from transformers import PreTrainedModel

from gvm_stream.models.adapters import iter_weights, weight_shapes, whole
from gvm_stream.models.stochastic_rounding import own_slice
from gvm_stream.stream.weights.causal_lm import checkpoint_names

PIECE_BYTES = 16 << 20
"""Number of bytes that leave a GPU at a time."""
MADV_POPULATE_READ = 22
"""Advice to Linux 5.14 or newer to map pages at once, which is faster than a fault for each."""
TYPES = {
    **{torch.int64: "I64", torch.float64: "F64", torch.float32: "F32", torch.int32: "I32", torch.bfloat16: "BF16"},
    **{torch.float16: "F16", torch.int16: "I16", torch.int8: "I8", torch.uint8: "U8", torch.bool: "BOOL"},
}
"""Names of the types, in the order in which safetensors stores them."""


class TensorStream(NamedTuple):
    """Tensors that are computed as they are read, once."""

    shapes: Mapping[str, Tensor]
    """The same tensors on the meta device."""
    tensors: Iterator[tuple[str, Tensor]]
    """They may be sharded."""

    @classmethod
    def of(
        cls,
        model: PreTrainedModel,
        naming: PreTrainedModel,
        dtype: torch.dtype | None = None,
        *,
        reproducible: bool = False,
        weights: Mapping[str, Tensor] | None = None,
    ) -> TensorStream:
        """Return the whole weights of `adapters.iter_weights`, as checkpoints of `naming` have them. Every rank of a
        sharded model must `write` or `skip` them. `weights` are given if they have been computed already."""
        own = weight_shapes(model, dtype)
        shapes = checkpoint_names(naming, own)
        tensors = iter(weights.items()) if weights else iter_weights(model, dtype, reproducible=reproducible)
        unchanged = all(shapes.get(name) is tensor for name, tensor in own.items())
        return cls(shapes, tensors if unchanged else _converted(naming, tensors))

    def layout(self) -> tuple[bytes, dict[str, int], int]:
        """Return the header of the file, the position of each tensor, and the size of the file."""
        entries, starts, end = {}, {}, 0
        for name, meta in sorted(self.shapes.items(), key=lambda item: (list(TYPES).index(item[1].dtype), item[0])):
            starts[name], end = end, end + meta.nbytes
            entries[name] = {"dtype": TYPES[meta.dtype], "shape": list(meta.shape), "data_offsets": [starts[name], end]}
        header = msgspec.json.encode({"__metadata__": {"format": "pt"}, **entries})
        header += b" " * (-len(header) % 8)
        header = len(header).to_bytes(8, "little") + header
        return header, {name: len(header) + start for name, start in starts.items()}, len(header) + end

    def write(self, path: Path) -> None:
        """Write the bytes that `safetensors.torch.save_file` would."""
        header, starts, _ = self.layout()
        with path.open("wb") as file:
            file.write(header)
            for name, tensor in self._checked():
                file.seek(starts.pop(name))
                for piece in torch.split(_bytes(whole(tensor)), PIECE_BYTES):
                    file.write(piece.cpu().numpy().data)
        assert not starts, starts

    def fill(self, descriptor: int, *, first: bool) -> None:
        """Write the same bytes to an open file of the right size in shared memory, without gathering them. Every rank
        copies its own rows, and the `first` also the header and what is not sharded."""
        header, starts, size = self.layout()
        memory = mmap.mmap(descriptor, size)
        if first:
            memory[: len(header)] = header
        for name, tensor in self._checked():
            start = starts.pop(name)
            if isinstance(tensor, DTensor) and tensor.placements == (Shard(0),):
                part, rows_before = own_slice(tensor)
                _put(memory, start + rows_before * self.shapes[name][:1].nbytes, part)
            else:
                gathered = whole(tensor)
                if first:
                    _put(memory, start, gathered)
        assert not starts, starts

    def skip(self) -> None:
        for _, tensor in self.tensors:
            whole(tensor)

    def _checked(self) -> Iterator[tuple[str, Tensor]]:
        for name, tensor in self.tensors:
            assert (tensor.shape, tensor.dtype) == (self.shapes[name].shape, self.shapes[name].dtype), name
            yield name, tensor


def _bytes(tensor: Tensor) -> Tensor:
    return tensor.contiguous().view(-1).view(torch.uint8)


def _put(memory: mmap.mmap, start: int, tensor: Tensor) -> None:
    if size := tensor.nbytes:
        with suppress(OSError):
            memory.madvise(MADV_POPULATE_READ, start - start % mmap.PAGESIZE, size + start % mmap.PAGESIZE)
        torch.frombuffer(memory, dtype=torch.uint8, count=size, offset=start).copy_(_bytes(tensor))


def _converted(naming: PreTrainedModel, tensors: Iterable[tuple[str, Tensor]]) -> Iterator[tuple[str, Tensor]]:
    """Convert a layer at a time, since a checkpoint may hold several of its tensors as one."""
    for _, layer in groupby(tensors, lambda item: re.findall(r"^.*?\.\d+\.", item[0])):
        yield from checkpoint_names(naming, {name: whole(part) for name, part in layer}).items()
