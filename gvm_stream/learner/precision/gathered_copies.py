"""Has FSDP gather the rounded copies of a sharded model's weights.

By itself, FSDP casts the master weights to the nearest number for every pass, whereas engines get them rounded
stochastically. Its public extension for gathering loses its hooks with offloading, so this uses private names.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule

from gvm_stream.models.stochastic_rounding import own_slice


@contextmanager
def gathered_copies(model: nn.Module, copies: Mapping[Tensor, Tensor]) -> Iterator[None]:
    """Return a context in which passes compute with the copies, which are given by their master weights and are
    sharded alike. Gradients still go to the master weights."""
    with ExitStack() as stack:
        for record in _records(model):
            if (copy := copies.get(record.sharded_param)) is not None:
                of_master = record._sharded_param_data
                stack.callback(setattr, record, "_sharded_param_data", of_master)
                record._sharded_param_data = _padded(own_slice(copy)[0].flatten(), len(of_master))
        yield


def _records(model: nn.Module) -> Iterator[Any]:
    """Yield FSDP's record of each parameter."""
    for module in model.modules():
        if isinstance(module, FSDPModule) and (group := module._get_fsdp_state()._fsdp_param_group):
            group.lazy_init()  # type: ignore[no-untyped-call]  # or the first pass would, and put the masters back
            yield from group.fsdp_params


def _padded(part: Tensor, size: int) -> Tensor:
    """The last ranks have fewer rows of a weight that cannot be divided evenly."""
    return part if len(part) == size else nn.functional.pad(part, (0, size - len(part)))
