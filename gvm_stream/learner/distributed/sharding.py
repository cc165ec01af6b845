"""Sharding of model and batches among the ranks. Every rank runs the same loop, but only rank 0 talks to the
allocator."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

import torch
from torch import Tensor
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy, OffloadPolicy, fully_shard
from torch.distributed.tensor import DTensor
from transformers import PreTrainedModel

from gvm_stream.errors import RunOver, StreamError, WaitInterrupted
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.feed import Feed
from gvm_stream.models.adapters import has_adapter, iter_weights, whole
from gvm_stream.models.dtypes import has_16_bits
from gvm_stream.models.loading import decoder_layers
from gvm_stream.models.quantized_layers import quantized_layers
from gvm_stream.stream.protocol.messages import Batch, Stop, ToAllocator, Welcome

_ALL_GATHER = "all_gather_single", "all_gather_into_tensor"


def shard(model: PreTrainedModel, ranks: Ranks, device: str, dtype: str, *, offload: bool = False) -> PreTrainedModel:
    """Divide the parameters of `model` among the ranks' devices (FSDP2), decoder layer by decoder layer, in place.

    Each layer is converted to float32 just before it is divided, so that no rank holds the whole model in float32.
    Gradients are summed, not averaged, because the coefficients of the loss refer to the whole batch. With
    a `dtype` of 16 bits, layers are gathered and computed in that type, while master weights and sums of gradients are
    float32. Weights beside an adapter keep their type. With `offload`, the parts and their gradients stay in main
    memory, and so does the optimiser. Every rank keeps all 4-bit weights on its device.
    """
    if not ranks.sharded:
        return model
    mesh = init_device_mesh(torch.device(device).type, (ranks.size,))
    place = CPUOffloadPolicy(pin_memory=device != "cpu") if offload else OffloadPolicy()
    low = MixedPrecisionPolicy(param_dtype=getattr(torch, dtype), reduce_dtype=torch.float32)
    policy = low if has_16_bits(dtype) else MixedPrecisionPolicy()
    packed = quantized_layers(model).values()
    for layer in packed:
        layer.weight = layer.weight.to(device)
    for module in (*decoder_layers(model), model):
        sharded = fully_shard(
            module if has_adapter(model) or packed else module.float(),
            mesh=mesh,
            mp_policy=policy,
            offload_policy=place,
            ignored_params={layer.weight for layer in packed},
        )
        sharded.set_gradient_divide_factor(1.0)
        sharded.set_force_sum_reduction_for_comms(True)  # a custom factor needs this without NCCL
        sharded.set_custom_all_gather(_Collective(ranks, *_ALL_GATHER))  # type: ignore[arg-type]
        sharded.set_custom_reduce_scatter(_Collective(ranks, "reduce_scatter_single", "reduce_scatter_tensor"))  # type: ignore[arg-type]
    return model


class _Collective:
    """A collective operation of FSDP that begins only if no rank has run out of memory."""

    def __init__(self, ranks: Ranks, name: str, older_name: str) -> None:
        self._ranks = ranks
        self._operation = getattr(torch.distributed, name, None) or getattr(torch.distributed, older_name)

    def allocate(self, size: tuple[int, ...], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        return torch.empty(size, dtype=dtype, device=device)

    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, **options: object) -> object:
        self._ranks.proceed()
        return self._operation(output_tensor, input_tensor, **options)


def gathered(part: DTensor, device: torch.device, ranks: Ranks) -> Tensor:
    """Return a sharded parameter whole, on `device`. Unlike `full_tensor`, it raises OutOfMemoryError on all ranks if
    one of them has no room."""
    rows, local = math.ceil(len(part) / ranks.size), part.to_local()
    own, everything = (local.new_zeros((n * rows, *part.shape[1:]), device=device) for n in (1, ranks.size))
    own[: len(local)] = local
    _Collective(ranks, *_ALL_GATHER)(everything, own, group=part.device_mesh.get_group())
    return everything[: len(part)]


def weights_of(model: PreTrainedModel, dtype: str | None = None) -> dict[str, Tensor]:
    """Return this rank's part of the weights by their Hugging Face names. Tied tensors are returned once. `dtype`, a
    torch name, is the type to which floating-point weights are converted; all other tensors are the model's own."""
    return dict(iter_weights(model, getattr(torch, dtype) if dtype else None))


def gather_weights(weights: dict[str, Tensor], ranks: Ranks) -> dict[str, Tensor]:
    """Return whole copies of the weights from `weights_of` in main memory. On ranks other than 0 the result is empty,
    and they can continue as soon as their parts are sent."""
    copies: dict[str, Tensor] = {}
    for name, tensor in weights.items():
        found = whole(tensor)
        if ranks.first:
            copies[name] = found.to("cpu", copy=True).contiguous()
    return copies


class SharedFeed:
    """Gives every rank the batches of rank 0's feed. Messages of other ranks are the same, and are dropped."""

    def __init__(self, feed: Feed | None, ranks: Ranks) -> None:
        """`feed` is given on rank 0 only."""
        self._feed, self._ranks = feed, ranks
        self.steps: int | None = None
        self.evaluate_every: int | None = None
        self.version = -1
        """These three are those of the `Welcome`, after `join`."""
        self.problem: StreamError | None = None
        """The error that ended the batches, if it was one; only on rank 0."""

    def join(self) -> tuple[int, int]:
        """Call `Feed.join` and return the batch to start with and the number of committed batches."""
        welcome: Welcome | StreamError | None
        try:
            welcome = self._feed.join() if self._feed else None
        except (RunOver, WaitInterrupted) as end:  # no failure, so all ranks end alike
            welcome = end
        welcome = self._ranks.share(welcome)
        if isinstance(welcome, StreamError):
            raise welcome
        assert welcome is not None, "rank 0 has a feed"
        self.steps, self.evaluate_every, self.version = welcome.steps, welcome.evaluate_every, welcome.version
        return welcome.next_step, welcome.settled

    def batch(self, step: int) -> Batch | None:
        """Return what `Feed.batch` returns. If the allocator is lost, return None as well and set `problem`, so that
        the model can still be saved."""
        found = None
        if self._feed:
            try:
                found = self._feed.batch(step)
            except StreamError as error:
                self.problem = error
        return self._ranks.share(found)

    def ask_ahead(self, step: int) -> None:
        if self._feed:
            self._feed.ask_ahead(step)

    def wait_for_stop(self) -> None:
        if self._feed:
            self._feed.wait_for_stop()
        self._ranks.share(None)

    def working(self) -> None:
        if self._feed:
            self._feed.working()

    def busy(self) -> AbstractContextManager[None]:
        return self._feed.busy() if self._feed else nullcontext()

    def send(self, message: ToAllocator) -> None:
        if self._feed:
            self._feed.send(message)

    def post(self, message: ToAllocator) -> None:
        """Send a message from any thread. The main thread sends it as soon as it can."""
        if self._feed:
            self._feed.post(message)

    def wait_for_acks(self, timeout_s: float) -> None:
        if self._feed:
            self._feed.wait_for_acks(timeout_s)

    def watch(self, alarm: Callable[[], object]) -> None:
        """Set `Feed.alarm`."""
        if self._feed:
            self._feed.alarm = alarm

    def wake(self) -> None:
        """Have the alarm asked now. This may be called from any thread."""
        if self._feed:
            self._feed.wake()

    def interrupt(self) -> None:
        """End a wait of the main thread. This may be called from any thread."""
        if self._feed:
            self._feed.interrupted = True

    @property
    def stop(self) -> Stop | None:
        """The message that has ended the run, if there was one; only on rank 0."""
        return self._feed.stop if self._feed else None

    @property
    def end(self) -> str:
        """Why there are no more batches: the allocator's reason, or "interrupted" if it gave none."""
        return self._feed.stop.reason if self._feed and self._feed.stop else "interrupted"
