"""The entries of a run's journal. They alone determine the state of the run."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import msgspec

from gvm_stream.allocator.types import Outcome
from gvm_stream.broker.costs.meter import MeasuredCosts
from gvm_stream.broker.storage.decisions import Decided
from gvm_stream.stream.protocol.messages import StepDone

REVISION = 8
"""Revision of the journal's format. The entries hold every decision of the allocation rule, so a change of that rule
needs no new revision. A change of the order in which work is issued, retried, carried over or evaluated does."""


class _Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    pass


class Asked(_Entry, tag="ask", frozen=True, array_like=True, gc=False):
    """A producer has asked for work."""

    owner: str
    """Identity of the producer."""
    slots: int
    version: int
    """Policy version that the producer samples with."""
    issued: int
    """Number of work items that it got. If a replay gives another number, the journal does not fit the
    configuration."""
    choices: tuple[tuple[int, int, int], ...] = ()
    """(batch, group, result of `PromptMethod.choose`) of the groups that began with these items."""
    decisions: tuple[Decided, ...] = ()
    """What was decided during this change, in that order. `Reported`, `Lost` and `Trained` have the same."""


class AttemptResult(_Entry, frozen=True, array_like=True, gc=False):
    """Outcome of an attempt at a work item."""

    rollout_id: int
    attempt: int
    outcome: Outcome
    digest: int = 0
    """64-bit hash of the response's token ids; 0 unless the rollout is scored."""
    rejected: str = ""
    parts: dict[str, float] = {}
    guessed: bool = False
    """Whether the success was guessed; as in `Rollout`, like `rejected`, `parts` and `error`."""
    error: str = ""


class Reported(_Entry, tag="report", frozen=True, array_like=True, gc=False):
    """A producer has reported results, in its message number `seq`."""

    owner: str
    seq: int
    results: tuple[AttemptResult, ...]
    seconds: float
    """Time since the run began."""
    extra_tokens: int = 0
    """Number of tokens of extra answers."""
    judge_usage: tuple[int, int] = (0, 0)
    """Number of calls to a judge, and of its tokens."""
    decisions: tuple[Decided, ...] = ()


class Lost(_Entry, tag="lost", frozen=True, array_like=True, gc=False):
    """Leases have expired because their producer is dead or stuck."""

    reason: str
    items: tuple[tuple[int, int, int], ...]
    """The expired attempts, as (rollout id, attempt, number of tokens in the producer's last report)."""
    seconds: float
    interrupted: bool = False
    """As in `Expired`."""
    decisions: tuple[Decided, ...] = ()


class WeightsPublished(_Entry, tag="publish", frozen=True, array_like=True, gc=False):
    """The learner has published weights."""

    version: int
    step: int
    """Number of batches that these weights were trained on."""
    checksum: str = ""
    """Checksum of their file; empty in the journals of releases whose evaluations took any newer weights."""
    pinned: tuple[int, ...] = ()
    """Versions that stay available until they have been evaluated; from revision 4 on."""


class RewardCodeRead(_Entry, tag="code", frozen=True, array_like=True, gc=False):
    """From here on, the user's rewards and tools have this code."""

    checksum: str


class Trained(_Entry, tag="train", frozen=True, array_like=True, gc=False):
    """The learner has finished a batch."""

    done: StepDone
    seconds: float
    decisions: tuple[Decided, ...] = ()


class CheckpointsAdvanced(_Entry, tag="cover", frozen=True, array_like=True, gc=False):
    """Every checkpoint includes the batches before `step`, so no learner will ask for them again."""

    step: int


class RunEnded(_Entry, tag="end", frozen=True, array_like=True, gc=False):
    """All batches are trained on, and the last weights are evaluated and in a checkpoint. Only the goodbyes are
    left."""


class LastBatchChosen(_Entry, tag="last", frozen=True, array_like=True, gc=False):
    """A budget or the target is reached, or nothing is left to learn. The run ends after `steps` complete batches."""

    steps: int
    reason: str


class LengthEstimated(_Entry, tag="length", frozen=True, array_like=True, gc=False):
    """After `committed` batches, the budgets are expected to end the run after `steps`."""

    committed: int
    steps: int


class CostsMeasured(_Entry, tag="costs", frozen=True, array_like=True, gc=False):
    """The costs by which batches are planned from now on."""

    costs: MeasuredCosts


class GroupsBegan(_Entry, tag="groups", frozen=True, array_like=True, gc=False):
    """From here on, each group goes to one producer, because these parts of the reward compare its responses."""

    comparing: tuple[str, ...]


class Upgraded(_Entry, tag="upgrade", frozen=True, array_like=True, gc=False):
    """From here on, entries have this revision. It is a run's first entry; later, the snapshot has the revision."""

    revision: int


class ProcessLost(_Entry, tag="dead", frozen=True, array_like=True, gc=False):
    """A producer or a learner has died."""

    role: str


class Stopped(_Entry, tag="stop", frozen=True, array_like=True, gc=False):
    """The run was told to stop, so the next restart follows no failure."""


class Restarted(_Entry, tag="restart", frozen=True, array_like=True, gc=False):
    """The allocator was restarted at this point."""


Entry = (
    Asked
    | Reported
    | Lost
    | WeightsPublished
    | RewardCodeRead
    | Trained
    | CheckpointsAdvanced
    | RunEnded
    | Stopped
    | Restarted
    | ProcessLost
    | LastBatchChosen
    | LengthEstimated
    | CostsMeasured
    | GroupsBegan
    | Upgraded
)

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Entry] = msgspec.msgpack.Decoder(Entry)


class _Revised(msgspec.Struct):
    revision: int = 0


def is_old(snapshot: bytes | None, journal: Sequence[bytes]) -> bool:
    """Return whether a journal has entries of an earlier revision. What cannot be read is left to the replay."""
    with suppress(msgspec.MsgspecError, ValueError):
        if journal and snapshot is not None:
            return msgspec.msgpack.decode(snapshot, type=_Revised).revision < REVISION
        if journal:
            tag, *fields = msgspec.msgpack.decode(journal[0], type=list, strict=False)
            return tag != Upgraded.__struct_config__.tag or fields < [REVISION]
    return False


def encode_entry(entry: Entry) -> bytes:
    return _encoder.encode(entry)


def decode_entry(data: bytes) -> Entry:
    """Decode an entry. Raise msgspec.DecodeError or msgspec.ValidationError if the bytes are not an entry."""
    return _decoder.decode(data)
