"""Messages between a producer and the processes that hand out the learner's weights."""

from __future__ import annotations

from typing import Any, Literal

from gvm_stream.stream.protocol.messages import Message

# --- producer <-> weight server ----------------------------------------------------------------------------------


class ChunkRequest(Message, tag="chunk?", frozen=True, kw_only=True):
    """A producer asks for bytes of published weights, from `offset` on."""

    version: int
    offset: int
    base: int | None = None
    """A version that the producer has. The answer may be the difference from it."""
    adapter: bool = False
    """Whether the bytes are those of the version's adapter."""


class Chunk(Message, tag="chunk", frozen=True, kw_only=True):
    version: int
    offset: int
    data: bytes
    delta: bool = False
    """Whether `data` is the difference from the base (`weights.delta`)."""


class ChunkRefused(Message, tag="nochunk", frozen=True, kw_only=True):
    version: int
    reason: str


# --- producer <-> NCCL sender ------------------------------------------------------------------------------------
# A transfer begins with a `Pull`. Then each call that vLLM's trainer side makes to vLLM's workers is sent as a
# `WorkerCall` and answered by a `WorkerAnswer`. It ends with `Pulled` or `PullRefused`.

CallName = Literal[
    "init_weight_transfer_engine",
    "start_weight_update",
    "update_weights",
    "finish_weight_update",
    "shutdown_weight_transfer_engine",
]


class Pull(Message, tag="pull", frozen=True, kw_only=True):
    """A producer asks for the weights of `version`, for all `workers` of its vLLM."""

    version: int
    workers: int


class WorkerCall(Message, tag="call", frozen=True, kw_only=True):
    """The method `name` is to be called in all workers of the producer's vLLM."""

    number: int
    name: CallName
    info: dict[str, Any]
    """Arguments of the call. With `start_weight_update` they are the dtypes and shapes of the tensors that
    `update_weights` will send, so that a producer that cannot use them refuses before anybody waits for it in NCCL."""


class WorkerAnswer(Message, tag="called", frozen=True, kw_only=True):
    """The call `number` has returned, or has failed because of `problem`."""

    number: int
    problem: str = ""


class Pulled(Message, tag="pulled", frozen=True, kw_only=True):
    version: int


class PullRefused(Message, tag="nopull", frozen=True, kw_only=True):
    version: int
    reason: str


ToWeightServer = ChunkRequest
FromWeightServer = Chunk | ChunkRefused
ToNcclSender = Pull | WorkerAnswer
FromNcclSender = WorkerCall | Pulled | PullRefused
