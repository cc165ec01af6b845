"""The learner on several processes: how they find each other and exchange data, and how model and batch are divided.

`torchrun` starts the processes. Every rank runs the same loop, but only rank 0 talks to the allocator. Without torchrun
there is one rank, and the functions here have nothing to do.
"""

from __future__ import annotations

import os
import select
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from datetime import timedelta
from typing import TypeVar

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.rendezvous import rendezvous
from transformers import PreTrainedModel

from gvm_stream.errors import GvmStreamError, StreamError
from gvm_stream.learner.feed import Feed
from gvm_stream.models.adapters import has_adapter, iter_weights, whole
from gvm_stream.models.loading import text_model
from gvm_stream.sample import Sample
from gvm_stream.wire.messages import Batch, Stop, ToAllocator

T = TypeVar("T")

FOREVER = timedelta(days=365)
"""Time-out of messages between ranks, since rank 0 may wait for a batch for any length of time. No shorter one is
needed: a rank that ends closes its connections, which ends the others."""
ENDING_MS = 2000
"""Time in milliseconds to wait for the end of a process whose connections have closed. It ends a moment after them."""
_FAILURE = "gvm_stream_failure"


class Ranks:
    """The processes of the learner, as seen from one of them."""

    def __init__(
        self, rank: int = 0, size: int = 1, talk: dist.ProcessGroup | None = None, save: dist.ProcessGroup | None = None
    ) -> None:
        self.rank, self.size = rank, size
        self.talk = talk
        """Process group for small messages between the main threads."""
        self.save = save
        """Process group for the threads that write checkpoints."""

    @property
    def first(self) -> bool:
        return self.rank == 0

    def share(self, value: T) -> T:
        """Return the value of rank 0 on every rank."""
        if self.size == 1:
            return value
        values = [value]
        dist.broadcast_object_list(values, src=0, group=self.talk)
        return values[0]

    def gather(self, value: T) -> list[T]:
        """Return the values of all ranks, in order of rank, on every rank."""
        if self.size == 1:
            return [value]
        values = [value] * self.size
        dist.all_gather_object(values, value, group=self.talk)
        return values


@contextmanager
def join_ranks(device: str) -> Iterator[Ranks]:
    """Connect to the other ranks, if torchrun has started this process. `device` is a torch device type.

    The first rank that fails writes its reason to the store of torchrun. The others end with StreamError and that
    reason. If a rank was killed, another rank on its host writes the reason.
    """
    if int(os.environ.get("WORLD_SIZE", "1")) == 1:
        yield Ranks()
        return
    store, rank, size = next(rendezvous("env://"))
    if device == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group(
        "cuda:nccl,cpu:gloo" if device == "cuda" else "gloo", store=store, rank=rank, world_size=size
    )
    talk, save = (dist.new_group(backend="gloo", timeout=FOREVER) for _ in range(2))
    ranks = Ranks(rank, size, talk, save)
    neighbours = _watch(ranks)
    try:
        yield ranks
    except Exception as error:
        # torch reports the end of another rank as a RuntimeError like many others, so look at the processes.
        gone = _ended(neighbours, 0 if isinstance(error, GvmStreamError) else ENDING_MS)
        mine = f"rank {gone[0]}, which is gone (killed or crashed)" if gone else f"rank {rank}: {error}"
        first = store.compare_set(_FAILURE, "", mine).decode()
        if first == mine and not gone:
            raise
        raise StreamError(f"the learner ends because of {first}") from error
    dist.destroy_process_group()


def _watch(ranks: Ranks) -> dict[int, int]:
    """Map a descriptor of each other process on this host, readable once that has ended, to its rank."""
    host = os.environ["GROUP_RANK"]
    places = ranks.gather((host, os.getpid()))
    return {os.pidfd_open(pid): rank for rank, (at, pid) in enumerate(places) if at == host and rank != ranks.rank}


def _ended(neighbours: dict[int, int], timeout_ms: int) -> list[int]:
    poller = select.poll()
    for descriptor in neighbours:
        poller.register(descriptor, select.POLLIN)
    return sorted(neighbours[descriptor] for descriptor, _ in poller.poll(timeout_ms))


def shard(model: PreTrainedModel, ranks: Ranks, device: str, dtype: str) -> PreTrainedModel:
    """Divide the parameters of `model` among the ranks' devices (FSDP2), decoder layer by decoder layer, in place.

    Each layer is converted to float32 just before it is divided, so that no rank holds the whole model in float32.
    Gradients are summed, not averaged, because the coefficients of the loss refer to the whole batch. With
    `dtype = "bfloat16"`, layers are gathered and computed in bfloat16, while master weights and sums of gradients are
    float32. Weights beside an adapter keep their type.
    """
    if ranks.size == 1:
        return model
    mesh = init_device_mesh(device, (ranks.size,))
    low = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.float32)
    policy = low if dtype == "bfloat16" else MixedPrecisionPolicy()
    layers = set(model._no_split_modules or ())
    for module in [m for m in text_model(model).modules() if type(m).__name__ in layers] + [model]:
        sharded = fully_shard(module if has_adapter(model) else module.float(), mesh=mesh, mp_policy=policy)
        sharded.set_gradient_divide_factor(1.0)
        sharded.set_force_sum_reduction_for_comms(True)  # a custom factor needs this without NCCL
    return model


def balance(rows: Sequence[Sample], ranks: Ranks) -> list[Sample]:
    """Return this rank's rows. The longest rows are assigned first, each to the rank with the fewest tokens so far."""
    tokens = [0] * ranks.size
    mine: list[Sample] = []
    for row in sorted(rows, key=lambda r: r.length, reverse=True):
        idlest = tokens.index(min(tokens))
        tokens[idlest] += row.length
        if idlest == ranks.rank:
            mine.append(row)
    return mine


def weights_of(model: PreTrainedModel, dtype: str | None = None) -> dict[str, Tensor]:
    """Return this rank's part of the weights by their Hugging Face names. Tied tensors are returned once. `dtype`, a
    torch name, is the type to which floating-point weights are converted; all other tensors are the model's own."""
    return dict(iter_weights(model, getattr(torch, dtype) if dtype else None))


def gather_weights(
    weights: dict[str, Tensor], ranks: Ranks, into: dict[str, Tensor] | None = None
) -> dict[str, Tensor]:
    """Return whole copies of the weights from `weights_of` in main memory. On ranks other than 0 the result is empty,
    and they can go on as soon as their parts are sent. `into` are tensors to overwrite instead of creating new ones."""
    copies: dict[str, Tensor] = {}
    for name, tensor in weights.items():
        found = whole(tensor)
        if ranks.first:
            copies[name] = into[name].copy_(found) if into else found.to("cpu", copy=True).contiguous()
    return copies


class SharedFeed:
    """Gives every rank the batches of rank 0's feed. Messages of other ranks are the same, and are dropped."""

    def __init__(self, feed: Feed | None, ranks: Ranks) -> None:
        """`feed` is given on rank 0 only."""
        self._feed, self._ranks = feed, ranks
        self.steps: int | None = None
        """`Welcome.steps`, after `join`."""
        self.problem: StreamError | None = None
        """The error that ended the batches, if it was one; only on rank 0."""

    def join(self) -> tuple[int, int]:
        """Call `Feed.join` and return the batch to start with and the number of committed batches."""
        welcome = self._feed.join() if self._feed else None
        self.steps = self._ranks.share(welcome.steps if welcome else None)
        return self._ranks.share((welcome.next_step, welcome.settled) if welcome else (0, 0))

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
