"""The processes of the learner: how they find each other, exchange small messages, and end together.

`runner/launch.py` starts the processes on one machine, and `torchrun` on several. Without them there is one rank, and
the functions here have nothing to do.
"""

from __future__ import annotations

import os
import secrets
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from selectors import EVENT_READ, DefaultSelector
from tempfile import TemporaryDirectory
from typing import TypeVar

import torch
import torch.distributed as dist
from torch.distributed import FileStore, HashStore, PrefixStore, Store  # type: ignore[attr-defined]
from torch.distributed.rendezvous import rendezvous

from gvm_stream.common.processes.system import RANK_STORE, end_with_parent
from gvm_stream.errors import GvmStreamError, StreamError
from gvm_stream.stream.protocol.loopback import keep_on_loopback

T = TypeVar("T")

FOREVER = timedelta(days=365)
"""Time-out of messages between ranks, since rank 0 may wait for a batch for any length of time. No shorter one is
needed: a rank that ends closes its connections, which ends the others."""
ENDING_MS = 2000
"""Time in milliseconds to wait for the end of a process whose connections have closed. It ends a moment after them."""
STUCK_S = 10.0
"""Seconds after which a rank is ended that has not noticed the death of another, as happens inside NCCL."""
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
        self._voting = False

    @property
    def first(self) -> bool:
        return self.rank == 0

    @property
    def sharded(self) -> bool:
        """Whether models are under FSDP, which a single rank needs for offloading only."""
        return self.size > 1 or self.talk is not None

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
        self.proceed()
        values = [value] * self.size
        dist.all_gather_object(values, value, group=self.talk)
        return values

    @contextmanager
    def interruptible(self, out_of_memory: Callable[[Exception], bool]) -> Iterator[None]:
        """Return a context that all ranks leave with such an error if one does. Each collective operation in it must
        follow a call of `proceed`, so that no rank begins one that another will not join."""
        self._voting = self.size > 1
        try:
            yield
            self.proceed()
        except Exception as error:
            if self._voting and out_of_memory(error):
                self._vote(failed=True)
            raise
        finally:
            self._voting = False

    def proceed(self) -> None:
        """Within `interruptible`, raise OutOfMemoryError if another rank has failed. It does not wait for the GPU."""
        if self._voting and (failed := self._vote(failed=False)) >= 0:
            self._voting = False
            raise torch.OutOfMemoryError(f"on rank {failed}")

    def _vote(self, *, failed: bool) -> int:
        rank = torch.tensor([self.rank if failed else -1])
        dist.all_reduce(rank, dist.ReduceOp.MAX, group=self.talk)
        return int(rank)


@contextmanager
def join_ranks(device: str, *, sharded: bool = False, nccl_address: str = "") -> Iterator[Ranks]:
    """Connect to the other ranks, if a launcher has started this process. `device` is that of torch. With `sharded`, a
    single rank gets process groups, too. `nccl_address` is `stream.nccl_address`.

    The first rank that fails writes its reason to the store of the ranks. The others end with StreamError and that
    reason. If a rank was killed, another rank on its host writes the reason.
    """
    size = int(os.environ.get("WORLD_SIZE", "1"))
    if size == int(os.environ.get("LOCAL_WORLD_SIZE", "1")):
        keep_on_loopback(nccl_address)
    if size == 1:
        yield _groups(device, torch.device(device).index or 0, HashStore(), 0, 1) if sharded else Ranks()
        if sharded:
            dist.destroy_process_group()
        return
    if {RANK_STORE, "TORCHELASTIC_RUN_ID"} & os.environ.keys():
        end_with_parent(signal.SIGKILL)  # the ranks of a killed launcher must not train beside their successors
    rank = int(os.environ["RANK"])
    store = _store(rank, size)
    ranks = _groups(device, int(os.environ.get("LOCAL_RANK", "0")), store, rank, size)
    neighbours = _watch(ranks)
    try:
        with _unless_stuck(neighbours, store.clone()):  # type: ignore[attr-defined]
            yield ranks
    except Exception as error:
        # torch reports the end of another rank as a RuntimeError like many others, so look at the processes.
        gone = _ended(neighbours, 0 if isinstance(error, GvmStreamError) else ENDING_MS)
        mine = _gone(gone[0]) if gone else f"rank {rank}: {error}"
        first = store.compare_set(_FAILURE, "", mine).decode()
        if first == mine and not gone:
            raise
        raise StreamError(f"the learner ends because of {first}") from error
    store.set(f"done/{rank}", "")
    dist.destroy_process_group()


def _store(rank: int, size: int) -> Store:
    """Return a store that no earlier ranks have written to: the new file of our launcher, or a part of torchrun's."""
    if file := os.environ.get(RANK_STORE):
        return FileStore(file)
    shared, _, _ = next(rendezvous("env://"))
    return PrefixStore(_attempt(shared, rank, size), shared)


def _groups(device: str, gpu: int, store: Store, rank: int, size: int) -> Ranks:
    if on_gpu := device.startswith("cuda"):
        torch.cuda.set_device(gpu)
    dist.init_process_group("cuda:nccl,cpu:gloo" if on_gpu else "gloo", store=store, rank=rank, world_size=size)
    talk, save = (dist.new_group(backend="gloo", timeout=FOREVER) for _ in range(2))
    return Ranks(rank, size, talk, save)


def _attempt(store: Store, rank: int, size: int) -> str:
    """Return a word that these ranks share, and that none before them had.

    torchrun keeps its store over restarts, with the addresses of dead processes, and its count of restarts differs
    between hosts (pytorch/pytorch#135712). So every rank asks under a new word of its own, and rank 0 answers all
    questions, also those of the dead, until every rank has confirmed the answer.
    """
    own, queue = secrets.token_hex(8), "gvm_stream_attempt"
    if rank:
        store.queue_push(queue, own)
        word = store.get(own).decode()
        store.queue_push(queue, word)
        return word
    for _ in range(size - 1):
        while (asked := store.queue_pop(queue).decode()) != own:
            store.set(asked, own)
    return own


def _watch(ranks: Ranks) -> dict[int, int]:
    """Map a descriptor for each other process on this host, readable once that has ended, to its rank.

    Each rank holds a named pipe open until its end, and never writes to it. Unlike a pidfd, every kernel has that.
    """
    host = os.environ["GROUP_RANK"]
    with TemporaryDirectory(prefix="gvm-stream-rank-") as folder:
        own = f"{folder}/alive"
        os.mkfifo(own)
        os.open(own, os.O_RDWR)
        others = {path: rank for rank, (at, path) in enumerate(ranks.gather((host, own))) if at == host and path != own}
        found = {os.open(path, os.O_RDONLY | os.O_NONBLOCK): rank for path, rank in others.items()}
        ranks.gather(None)  # all have opened the pipes, which need no names any more
    return found


def _ended(neighbours: dict[int, int], timeout_ms: int) -> list[int]:
    with DefaultSelector() as selector:
        for descriptor, rank in neighbours.items():
            selector.register(descriptor, EVENT_READ, rank)
        return sorted(key.data for key, _ in selector.select(timeout_ms / 1000 if timeout_ms >= 0 else None))


@contextmanager
def _unless_stuck(neighbours: dict[int, int], store: Store) -> Iterator[None]:
    """End this process if the block still runs `STUCK_S` after a neighbour has ended without finishing its own."""
    (over, running), left = os.pipe(), threading.Event()

    def watch() -> None:
        living = neighbours | {over: -1}
        while (ended := _ended(living, -1)[0]) >= 0 and not left.wait(STUCK_S):
            if not store.check([f"done/{ended}"]):
                first = store.compare_set(_FAILURE, "", _gone(ended)).decode()
                sys.stderr.write(f"error: the learner ends because of {first}\n")
                os._exit(StreamError.exit_status)
            living = {descriptor: rank for descriptor, rank in living.items() if rank != ended}

    thread = threading.Thread(target=watch, name="neighbours")
    thread.start()
    try:
        yield
    finally:
        left.set()
        os.write(running, b"over")
        thread.join()
        os.close(over)
        os.close(running)


def _gone(rank: int) -> str:
    return f"rank {rank}, which is gone (killed or crashed)"
