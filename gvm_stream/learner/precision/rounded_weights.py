"""The 16-bit copy of the master weights, with which the learner's passes and the engines compute.

It is rounded stochastically, once after each change of the master weights. During passes, the attributes of the modules
are the copies, and their gradients are added to those of the master weights in float32. `parameters()` and
`state_dict()` always give the master weights. Each rank of a sharded model has a copy of its own part.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from transformers import PreTrainedModel

from gvm_stream.dependencies.private_names import has_hooks
from gvm_stream.learner.precision.gathered_copies import gathered_copies
from gvm_stream.models import switches
from gvm_stream.models.adapters import has_adapter, iter_weights
from gvm_stream.models.dtypes import has_16_bits
from gvm_stream.models.stochastic_rounding import own_slice, rounded

FUSED_DEVICES = ("cuda",)


class RoundedWeights:
    """There is no copy in float32, or beside an adapter, which loses nothing by rounding."""

    def __init__(self, model: PreTrainedModel, dtype: str) -> None:
        self._model, self._dtype = model, dtype
        self._copies = {master: _empty_copy(master, getattr(torch, dtype)) for master in _masters(model, dtype)}
        """Master weight -> its copy."""
        self._places = [
            (module, name, master)
            for module in model.modules()
            for name, master in module.named_parameters(recurse=False, remove_duplicate=False)
            if master in self._copies
        ]
        self._round: Callable[[], None] | None = None
        self._addresses: list[int] = []
        self._is_current = False

    def outdate(self) -> None:
        """Note that the master weights have changed."""
        self._is_current = False

    def in_use(self) -> AbstractContextManager[None]:
        """Return the context for passes, in which the master weights must be neither changed nor saved."""
        self._update()
        return gathered_copies(self._model, self._copies) if isinstance(self._model, FSDPModule) else self._in_modules()

    def by_name(self) -> dict[str, Tensor] | None:
        """Return what `distributed.weights_of` would, without rounding again; None if there is no copy. The tensors
        change with the next optimiser step."""
        if not self._copies:
            return None
        self._update()
        known = {name: self._copies.get(master) for name, master in self._model.named_parameters()}
        return {
            name: rounded(tensor, getattr(torch, self._dtype)) if (copy := known.get(name)) is None else copy.detach()
            for name, tensor in iter_weights(self._model)
        }

    @contextmanager
    def _in_modules(self) -> Iterator[None]:
        for module, name, master in self._places:  # torch looks for a parameter only if there is no such attribute
            vars(module)[name] = self._copies[master].requires_grad_(master.requires_grad)
        try:
            yield
        finally:
            for module, name, _ in self._places:
                del vars(module)[name]

    def _update(self) -> None:
        if self._is_current or not self._copies:
            return
        addresses = [own_slice(master)[0].data_ptr() for master in self._copies if is_fused(master.device)]
        if not self._round or addresses != self._addresses:  # some optimisers replace the data of a parameter
            self._round, self._addresses = rounding([*self._copies], [*self._copies.values()]), addresses
        self._round()
        self._is_current = True


def round_for_good(frozen: PreTrainedModel, dtype: str) -> None:
    """Have a model that is never trained or saved compute as a trained one with the same master weights does."""
    for master in _masters(frozen, dtype):
        copy = rounded(master.detach(), getattr(torch, dtype))
        if isinstance(master, DTensor):  # FSDP keeps its memory and its type
            master.detach().copy_(copy)
        else:
            master.data = copy


def rounding(masters: Sequence[Tensor], copies: Sequence[Tensor]) -> Callable[[], None]:
    """Return a function that rounds the masters into their copies."""
    if is_fused(masters[0].device) and all(master.is_contiguous() for master in masters):
        from gvm_stream.models.fused_rounding import FusedRounding  # imports Triton

        return FusedRounding(masters, copies)

    def one_by_one() -> None:
        for master, copy in zip(masters, copies, strict=True):
            copy.detach().copy_(rounded(master.detach(), copy.dtype))

    return one_by_one


def is_fused(device: torch.device) -> bool:
    return device.type in FUSED_DEVICES and switches.FUSED_ROUNDING not in switches.turned_off


def _masters(model: PreTrainedModel, dtype: str) -> list[Tensor]:
    if not has_16_bits(dtype) or has_adapter(model):
        return []
    return [parameter for parameter in model.parameters() if parameter.dtype == torch.float32]


def _empty_copy(master: Tensor, dtype: torch.dtype) -> Tensor:
    copy = torch.empty_like(master.detach(), dtype=dtype, memory_format=torch.contiguous_format)
    if isinstance(copy, DTensor):  # FSDP passes the gradient on
        if own_slice(master)[0].is_pinned():  # as offloaded weights are, for quick transfers
            copy.to_local().data = copy.to_local().pin_memory()
        return copy
    copy = nn.Parameter(copy)
    copy.register_post_accumulate_grad_hook(partial(_pass_gradient_on, master))  # type: ignore[no-untyped-call]
    return copy


def _pass_gradient_on(master: Tensor, copy: Tensor) -> None:
    gradient, copy.grad = copy.grad, None  # first, so that nothing is left of a pass that runs out of memory here
    assert gradient is not None
    if has_hooks(master):  # of a method or an optimiser; autograd calls them, but takes longer
        torch.autograd.backward(master, gradient.float())
    elif master.grad is None:
        master.grad = gradient.float()
    else:
        master.grad.add_(gradient)
