"""`python -m gvm_stream.stream.weights.nccl_sender FOLDER STREAM DEVICE`: sends published weights from GPU to GPU, by
vLLM's own `nccl` backend.

The learner starts it as a separate process, because a transfer never returns if its producer dies in the middle of it.
All producers that ask for a version get it in one broadcast, in an NCCL group with this process. When a producer joins
or stays away, that group is freed and a new one is formed. vLLM's trainer side drives the transfer. Its calls to the
producers' vLLM, and their results, are sent as messages.
"""

from __future__ import annotations

import math
import os
import socket as sockets
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import cached_property, partial
from itertools import count
from pathlib import Path
from typing import Any

import msgspec
import torch
import trio
from torch import Tensor
from vllm.distributed.weight_transfer.base import ParamMeta, TrainerWeightTransferEngine, WeightSource
from vllm.distributed.weight_transfer.factory import WeightTransferTrainerFactory
from vllm.distributed.weight_transfer.nccl_engine import NCCLTrainerInitInfo

from gvm_stream.config import StreamSection
from gvm_stream.errors import WeightsError, WireError
from gvm_stream.stream.protocol.codec import decode_to_nccl_sender, encode
from gvm_stream.stream.protocol.loopback import keep_on_loopback
from gvm_stream.stream.protocol.sockets import parse_address
from gvm_stream.stream.protocol.weight_messages import CallName, Pulled, PullRefused, WorkerAnswer, WorkerCall
from gvm_stream.stream.protocol.zmq_trio import ZmqSocket
from gvm_stream.stream.weights.causal_lm import mapped
from gvm_stream.stream.weights.checksums import published_path
from gvm_stream.stream.weights.sidecar import run_sidecar

BUFFER_BYTES = 256 << 20
"""Size of the buffers into which vLLM packs tensors. There are two of them on each GPU."""
GATHER_S = 5.0
"""Longest time in seconds that a broadcast waits for the producers that took part in an earlier one."""
_numbers = count(1)
"""Numbers of the calls. No two are alike, so a late answer is not taken for one in a later group."""


class Described(list[ParamMeta]):
    """The description of all tensors. vLLM 0.32 calls `WeightSource.metadata`, and later releases read it."""

    def __call__(self) -> Described:
        return self


class FileSource(WeightSource):
    """Gives vLLM the tensors of a published file, moved to the device one at a time."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._tensors: dict[str, Tensor] = {}

    def open(self, path: Path) -> None:
        self._tensors = mapped(path)
        self.__dict__.pop("metadata", None)

    @cached_property
    def metadata(self) -> Described:
        return Described(ParamMeta(name, tensor.dtype, tuple(tensor.shape)) for name, tensor in self._tensors.items())

    def iter_full(self) -> Iterator[tuple[str, Tensor]]:
        for name, tensor in self._tensors.items():
            yield name, tensor.to(self._device)

    __iter__ = iter_full  # for vLLM 0.32


class Receiver:
    """Stands for the vLLMs of one NCCL group towards vLLM's trainer side, as a `VLLMWeightSyncClient`. The methods of
    that interface are called from threads outside the event loop."""

    def __init__(self, identity: bytes, socket: ZmqSocket, device: torch.device, timeout_s: float) -> None:
        self._socket, self._timeout_s = socket, timeout_s
        self._token = trio.lowlevel.current_trio_token()
        self.members = {identity: 1}
        """Identity of each producer -> number of its workers, in the order of their ranks."""
        self.version = 0
        self._tell, self._answers = trio.open_memory_channel[WorkerAnswer](math.inf)
        self.source = FileSource(device)
        self.engine: TrainerWeightTransferEngine[Any] | None = None
        self.stream: torch.cuda.Stream | None = None
        if device.type == "cuda":
            self.stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        """CUDA stream of this group. Packed transfers of all groups share two streams of vLLM, though, so one that
        hangs holds up the others until its communicator is aborted."""
        self.busy = False

    def init_weight_transfer_engine(self, init_info: dict[str, Any]) -> None:
        self._call("init_weight_transfer_engine", init_info)

    def start_weight_update(self) -> None:
        found = self.source.metadata
        kinds = {meta.name: str(meta.dtype).removeprefix("torch.") for meta in found}
        self._call("start_weight_update", {"kinds": kinds, "shapes": {meta.name: list(meta.shape) for meta in found}})

    def update_weights(self, update_info: dict[str, Any] | list[dict[str, Any]]) -> None:
        assert isinstance(update_info, dict)
        self._call("update_weights", update_info)

    def finish_weight_update(self, weight_version: str | None = None) -> None:
        self._call("finish_weight_update", {"weight_version": weight_version or str(self.version)})

    def take(self, answer: WorkerAnswer) -> None:
        self._tell.send_nowait(answer)

    def _call(self, name: CallName, info: dict[str, Any]) -> None:
        trio.from_thread.run(self._ask, name, info, trio_token=self._token)

    async def _ask(self, name: CallName, info: dict[str, Any]) -> None:
        asked, first_rank = set(), 1
        for identity, workers in self.members.items():
            own = info | {"rank_offset": first_rank} if name == "init_weight_transfer_engine" else info
            call = WorkerCall(number=next(_numbers), name=name, info=own)
            if not self._socket.try_send([identity, encode(call)]):
                raise WeightsError(f"a producer has gone before {name}")
            asked.add(call.number)
            first_rank += workers
        with trio.move_on_after(self._timeout_s):
            while asked:
                answer = await self._answers.receive()
                if answer.number in asked and answer.problem:
                    raise WeightsError(answer.problem)
                asked.discard(answer.number)
            return
        raise WeightsError(f"a producer has not answered {name} for {self._timeout_s:g} s")


class NcclSender:
    def __init__(self, folder: Path, host: str, device: torch.device, timeout_s: float, *, packed: bool = True) -> None:
        """`host` is the address at which the producers' workers reach this process. `packed` is vLLM's option to send
        tensors packed into buffers, which needs the streams of a GPU."""
        if device == torch.device("cuda"):  # a thread can only be set to a GPU with a number
            device = torch.device("cuda", 0)
        self._folder, self._host, self._device, self._timeout_s = folder, host, device, timeout_s
        self._packed = packed
        self._groups: list[Receiver] = []
        self._waiting: dict[int, dict[bytes, int]] = {}
        """Version -> the producers that wait for its broadcast, with the numbers of their workers."""
        self._news = trio.Event()

    async def serve(self, socket: ZmqSocket) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                ((identity, content),) = await socket.recv_requests(1)
                try:
                    message = decode_to_nccl_sender(content)
                except WireError:
                    continue  # the sender does not speak this protocol, so it would not understand an answer
                group = next((group for group in self._groups if identity in group.members), None)
                if isinstance(message, WorkerAnswer):
                    if group:
                        group.take(message)
                elif group and group.busy:
                    refusal = PullRefused(version=message.version, reason="the transfer before has not ended")
                    socket.try_send([identity, encode(refusal)])
                else:
                    if message.version not in self._waiting:
                        nursery.start_soon(self._broadcast, socket, message.version)
                    self._waiting.setdefault(message.version, {})[identity] = message.workers
                    self._news.set()
                    self._news = trio.Event()

    def _awaited(self, version: int) -> set[bytes]:
        """Return the producers that have an older version, and have not asked for one yet."""
        behind = [group.members for group in self._groups if group.version < version and not group.busy]
        return set().union(*behind).difference(*self._waiting.values())

    async def _broadcast(self, socket: ZmqSocket, version: int) -> None:
        with trio.move_on_after(GATHER_S):
            while self._awaited(version):
                await self._news.wait()
        concerned = self._awaited(version) | self._waiting[version].keys()
        members = self._waiting.pop(version)
        outdated = [g for g in self._groups if g.members != members and concerned & g.members.keys() and not g.busy]
        self._groups = [group for group in self._groups if group not in outdated]
        group = next((group for group in self._groups if group.members == members), None)
        if group is None:
            group = Receiver(min(members), socket, self._device, self._timeout_s)
            group.members = members
            self._groups.append(group)
        group.busy, group.version = True, version
        await self._free(outdated)
        reply: Pulled | PullRefused = PullRefused(version=version, reason=f"it took over {self._timeout_s:g} s")
        try:
            with trio.move_on_after(self._timeout_s):
                await _in_thread(partial(self._send, group))
                reply = Pulled(version=version)
        except Exception as error:  # from vLLM, NCCL or a producer's vLLM; it ends only this group
            reply = PullRefused(version=version, reason=" ".join(str(error).split()))
        group.busy = False
        for identity in members:
            socket.try_send([identity, encode(reply)])
        if isinstance(reply, PullRefused):
            self._groups.remove(group)
            await self._free([group])

    async def _free(self, groups: list[Receiver]) -> None:
        """Abort the communicators, which gives back their memory on the GPU and ends a transfer that hangs in one."""
        for engine in filter(None, (group.engine for group in groups)):
            with suppress(Exception):  # of a communicator that is broken already
                await _in_thread(engine.shutdown)

    def _send(self, receiver: Receiver) -> None:
        with self._on_stream_of(receiver):
            receiver.source.open(published_path(self._folder, receiver.version))
            if receiver.engine is None:
                receiver.engine = self._join(receiver, 1 + sum(receiver.members.values()))
            receiver.engine.send_weights()

    def _join(self, receiver: Receiver, world_size: int) -> TrainerWeightTransferEngine[Any]:
        info = NCCLTrainerInitInfo(
            master_address=self._host,
            master_port=free_port(self._host),
            world_size=world_size,
            rank=0,
            packed=self._packed,
            packed_buffer_size_bytes=BUFFER_BYTES,
        )
        engine = WeightTransferTrainerFactory.trainer_init(info, client=receiver, source=receiver.source)
        if not engine.model_update_group.available:  # type: ignore[attr-defined]
            raise WeightsError("NCCL cannot be loaded here: vLLM would send nothing")
        return engine

    def _on_stream_of(self, receiver: Receiver) -> AbstractContextManager[object]:
        if receiver.stream is None:
            return nullcontext()
        torch.cuda.set_device(self._device)  # applies to this thread only
        return torch.cuda.stream(receiver.stream)


async def _in_thread(function: Callable[[], None]) -> None:
    """A thread that hangs in NCCL can be neither awaited nor ended, so it is abandoned."""
    await trio.to_thread.run_sync(function, abandon_on_cancel=True, limiter=trio.CapacityLimiter(1))


def free_port(host: str) -> int:
    with sockets.create_server((host, 0)) as server:
        port: int = server.getsockname()[1]
        return port


def main() -> int:
    folder, section, device = sys.argv[1:]
    stream = msgspec.json.decode(section, type=StreamSection)
    host, _ = parse_address(stream.nccl_address, "stream.nccl_address")
    keep_on_loopback(stream.nccl_address)
    sender = partial(NcclSender, Path(folder), host, torch.device(device), stream.progress_s, packed=device != "cpu")
    return run_sidecar(
        "nccl-sender", stream.nccl_address, "stream.nccl_address", stream, lambda socket: sender().serve(socket)
    )


if __name__ == "__main__":
    status = main()
    sys.stdout.flush()
    os._exit(status)  # a normal exit would wait for threads that hang in NCCL
