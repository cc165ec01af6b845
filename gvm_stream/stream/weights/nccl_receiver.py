"""The producer's side of weight transfers by NCCL. It asks the learner's sender for a version, and then makes the calls
to its vLLM that vLLM's trainer side in the sender asks for."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import zmq

from gvm_stream.config import StreamSection
from gvm_stream.errors import ModelError, StreamError, WeightsError, WireError
from gvm_stream.stream.protocol.codec import decode_from_nccl_sender, encode
from gvm_stream.stream.protocol.handshake import HandshakeWatch
from gvm_stream.stream.protocol.link import identity_of, new_epoch
from gvm_stream.stream.protocol.sockets import open_dealer
from gvm_stream.stream.protocol.weight_messages import (
    CallName,
    FromNcclSender,
    Pull,
    Pulled,
    PullRefused,
    ToNcclSender,
    WorkerAnswer,
    WorkerCall,
)
from gvm_stream.stream.weights.causal_lm import Shapes, check_tensors

KINDS = {"float64": "F64", "float32": "F32", "float16": "F16", "bfloat16": "BF16"}
"""Maps names of torch dtypes to the names that safetensors uses."""

Call = Callable[[CallName, dict[str, Any]], None]
"""Calls a method, with these arguments, in all workers of a vLLM."""


class NcclWeights:
    """Receives weights for the `workers` of one vLLM. Everything happens in the thread that calls `pull`."""

    def __init__(self, stream: StreamSection, name: str, *, workers: int, shapes: Shapes, call: Call) -> None:
        self._stream, self._workers, self._shapes, self._call = stream, workers, shapes, call
        self._identity = identity_of("producer", name, new_epoch())
        """Identity of this producer for all transfers, by which the sender knows the members of its groups."""
        self._joined = False
        self._begun = False
        """True once an update has begun, because vLLM's model is not usable from then until the transfer ends."""

    def pull(self, version: int) -> None:
        """Load the weights of `version`. Raise `WeightsError` if that fails and the previous weights are still loaded,
        or `ModelError` if the model is not usable."""
        address, key = self._stream.nccl_address, "stream.nccl_address"
        with open_dealer(address, key, self._stream, "producer", self._identity, "learner") as (raw, watch):
            self._pull(Conversation(raw, watch, self._stream), version)

    def _pull(self, sender: Conversation, version: int) -> None:
        self._begun = False
        try:
            sender.send(Pull(version=version, workers=self._workers))
            while not isinstance(message := sender.receive(), Pulled):
                if isinstance(message, PullRefused):
                    raise WeightsError(message.reason)
                sender.send(WorkerAnswer(number=message.number, problem=self._call_workers(message)))
        except (WeightsError, StreamError, WireError) as error:
            what = f"weights of version {version} do not come from {self._stream.nccl_address}: {error}"
            raise (ModelError if self._begun else WeightsError)(what) from error

    def _call_workers(self, call: WorkerCall) -> str:
        """Make a call to vLLM's workers. Return what went wrong, or an empty string. The sender returns this text as
        the reason of its refusal."""
        try:
            if call.name == "start_weight_update":
                kinds, shapes = call.info["kinds"], call.info["shapes"]
                found = {name: (KINDS.get(kind, kind), tuple(shapes[name])) for name, kind in kinds.items()}
                check_tensors(self._shapes, found, "the learner's file")
                self._begun = True
            if call.name == "init_weight_transfer_engine":
                if self._joined:  # vLLM would keep the memory of the group before
                    self._call("shutdown_weight_transfer_engine", {})
                self._joined = True
            self._call(call.name, call.info)
        except Exception as error:  # vLLM may raise any exception
            return " ".join(str(error).split()) or type(error).__name__
        return ""


class Conversation:
    def __init__(self, socket: zmq.Socket[bytes], watch: HandshakeWatch, stream: StreamSection) -> None:
        self._socket, self._watch, self._stream = socket, watch, stream

    def send(self, message: ToNcclSender) -> None:
        self._socket.send(encode(message))

    def receive(self) -> FromNcclSender:
        """Return the next message. Raise `StreamError` after a refusal or a silence of `stream.progress_s`."""
        deadline = time.monotonic() + self._stream.progress_s
        while time.monotonic() < deadline:
            self._watch.check()
            if self._socket.poll(int(1000 * self._stream.heartbeat_s)):
                return decode_from_nccl_sender(self._socket.recv_multipart())
        raise StreamError(f"silence for {self._stream.progress_s:g} s")
