"""Keeps a few rollouts of every batch and every evaluation in the run directory, for people to read.

The allocator chooses them at random as they arrive, and `RolloutLog` writes them in a thread. Nothing in a run depends
on them. If the allocator is killed, it chooses again among the later rollouts of unfinished batches.
"""

from __future__ import annotations

from bisect import insort
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import islice
from operator import itemgetter
from pathlib import Path

import msgspec

from gvm_stream.allocator.types import ClosedGroup, PromptId, Scored, Unscorable
from gvm_stream.broker.run_state import RunState
from gvm_stream.common.files import write_atomically
from gvm_stream.common.reward_signal import MAX_EXPLANATION, MAX_PARTS
from gvm_stream.errors import DataError
from gvm_stream.sample import is_evaluation
from gvm_stream.stream.protocol.messages import Rollout
from gvm_stream.stream.protocol.payload import unpack
from gvm_stream.stream.protocol.rollout_check import open_rollouts

FOLDER = "rollouts"
"""Name of the folder of logged rollouts within the run directory."""
EACH = 4
"""Number of rollouts kept per batch or evaluation, of each kind: complete, truncated and unscorable."""
LOOK_BACK = 100
"""Number of batches by which the files may be behind the run, as they are written only once per heartbeat."""


class LoggedRollout(msgspec.Struct, frozen=True, kw_only=True):
    """A rollout that is kept, with its tokens not decoded yet."""

    rollout_id: int = msgspec.field(name="work")
    prompt: PromptId
    reward: float | None
    """Reward; None if the rollout is unscorable."""
    reason: str
    """Why it has no verdict; empty if it has one."""
    length: int
    """Number of response tokens."""
    truncated: bool = msgspec.field(name="cut")
    """True if the response was truncated at `max_tokens`."""
    version: int | None
    """Policy version that sampled its oldest token; None if that is not known."""
    tokens: bytes
    """Response token ids, int32; empty if the producer did not send them."""
    parts: dict[str, float] = {}
    """Reward components before their weights."""
    explanation: str = ""
    """The reason that a judge or a reward function has given."""
    stop_reason: str = ""
    """Why the sampling of its group has stopped; empty until then, and for evaluations."""


class LoggedRound(msgspec.Struct, frozen=True, kw_only=True):
    """The samples of training batch `step`, or of the evaluation after `step` batches."""

    step: int
    evaluation: bool
    samples: tuple[LoggedRollout, ...]

    @property
    def file(self) -> str:
        """Name of its file. In the order of these names, batches come before evaluations, and older ones first."""
        return f"{'evaluation' if self.evaluation else 'batch'}-{self.step:08d}"


class RolloutReservoir:
    """Reservoir samples of the rollouts of open batches and evaluations."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._kept: defaultdict[tuple[int, bool, str], list[tuple[int, LoggedRollout]]] = defaultdict(list)
        """Maps (step, evaluation, kind of rollout) to samples with their random rank. The lowest ranks are kept."""
        self._of_group: dict[int, list[tuple[tuple[int, bool, str], int]]] = {}
        """Keys in `_kept`, and ranks, of the rollouts of each open group."""
        self._changed: set[tuple[int, bool]] = set()

    def see(self, rollouts: Iterable[Rollout], state: RunState) -> None:
        """Choose among reported rollouts, before `state` takes them. This takes less than a microsecond for most."""
        committed = state.allocator.committed_steps
        for rollout in rollouts:
            outcome, rollout_id = rollout.outcome, rollout.rollout_id
            if type(outcome) is Scored:
                kind = "cut" if outcome.truncated else "complete"
            elif type(outcome) is Unscorable:
                kind = "unscorable"
            else:
                continue
            evaluation = is_evaluation(rollout_id)
            item = (state.evaluation if evaluation else state.allocator).ledger.item(rollout_id)
            if item is None or item.attempt != rollout.attempt:
                continue
            if (step := state.step_of(item)) < committed and not evaluation:
                continue
            kept, rank = self._kept[step, evaluation, kind], hash((self._seed, rollout_id))
            if len(kept) == EACH and rank > kept[-1][0]:
                continue
            if (sample := _sample(rollout, outcome, item.prompt)) is not None:
                insort(kept, (rank, sample), key=itemgetter(0))
                del kept[EACH:]
                if not evaluation:
                    self._of_group.setdefault(item.group, []).append(((step, evaluation, kind), rank))
                self._changed.add((step, evaluation))

    def closed(self, groups: Iterable[ClosedGroup]) -> None:
        """Give the kept rollouts of these groups the reason for their stop."""
        for group in groups:
            for key, rank in self._of_group.pop(group.group, ()):
                for place, (other, sample) in enumerate(kept := self._kept.get(key, [])):
                    if other == rank:
                        kept[place] = rank, msgspec.structs.replace(sample, stop_reason=group.reason)
                        self._changed.add(key[:2])

    def take(self, state: RunState) -> list[LoggedRound]:
        """Return the batches and evaluations with new samples since the last call, and forget those that are over."""
        rounds = [
            LoggedRound(
                step=step,
                evaluation=evaluation,
                samples=tuple(
                    sample for key, kept in self._kept.items() if key[:2] == (step, evaluation) for _, sample in kept
                ),
            )
            for step, evaluation in sorted(self._changed)
        ]
        self._changed.clear()
        committed, current = state.allocator.committed_steps, state.evaluation.current
        for key in list(self._kept):
            step, evaluation, _ = key
            if (current is None or step != current.step) if evaluation else step < committed:
                del self._kept[key]
        self._of_group = {group: kept for group, kept in self._of_group.items() if kept[-1][0] in self._kept}
        return rounds


class RolloutLog:
    """The folder with the samples of a run. It has a file for each batch and each evaluation."""

    def __init__(self, run: Path, max_bytes: int) -> None:
        """Create the folder if it does not exist. It never has more than `max_bytes`."""
        self._folder, self._max_bytes = run / FOLDER, max_bytes
        self._folder.mkdir(exist_ok=True)
        self._sizes = {path.name: path.stat().st_size for path in self._folder.iterdir()}

    def write(self, rounds: Sequence[LoggedRound]) -> None:
        """Write these samples, and delete the oldest files if they are too many. Raise StreamError if that fails."""
        for found in rounds:
            content = msgspec.msgpack.encode(found)
            write_atomically(self._folder / found.file, content)
            self._sizes[found.file] = len(content)
        excess = sum(self._sizes.values()) - self._max_bytes
        for name in sorted(self._sizes):
            if excess <= 0:
                break
            (self._folder / name).unlink(missing_ok=True)
            excess -= self._sizes.pop(name)


def read_samples(run: Path) -> list[LoggedRound]:
    """Return the samples in the directory of a run, oldest first. Raise DataError if it has none."""
    folder = run / FOLDER
    if not folder.is_dir():
        raise DataError(
            f"{run} has no rollouts to show: it was made by an earlier version, or with run.rollouts_mib = 0"
        )
    rounds = [found for path in folder.glob("[be]*") if (found := _read(path))]
    return sorted(rounds, key=lambda found: (found.step, not found.evaluation))


def newest_batch(run: Path, committed: int) -> LoggedRound | None:
    """Return the newest samples of the first `committed` batches, if there are any. Raise DataError if their file is
    damaged."""
    for step in reversed(range(committed)[-LOOK_BACK:]):
        if found := _read(run / FOLDER / LoggedRound(step=step, evaluation=False, samples=()).file):
            return found
    return None


def _read(path: Path) -> LoggedRound | None:
    try:
        return msgspec.msgpack.decode(path.read_bytes(), type=LoggedRound)
    except FileNotFoundError:  # the run has not written it yet, or has just deleted it
        return None
    except (OSError, msgspec.DecodeError) as error:
        raise DataError(f"{path} cannot be read: {error}") from error


def _sample(rollout: Rollout, outcome: Scored | Unscorable, prompt: PromptId) -> LoggedRollout | None:
    """Return what is kept of a rollout, or None if the allocator cannot use it."""
    ((_, problem),) = open_rollouts([rollout])
    if problem:
        return None
    tokens = b""
    with suppress(msgspec.MsgspecError, RecursionError):  # without a verdict, there may be no payload
        tokens = bytes(unpack(rollout.payload).tokens)
    scored = outcome if isinstance(outcome, Scored) else None
    return LoggedRollout(
        rollout_id=rollout.rollout_id,
        prompt=prompt,
        reward=None if scored is None else scored.reward,
        reason="" if isinstance(outcome, Scored) else outcome.reason,
        length=outcome.tokens,
        truncated=scored is not None and scored.truncated,
        version=None if scored is None else scored.oldest_version,
        tokens=tokens,
        parts=dict(islice(rollout.parts.items(), MAX_PARTS)),
        explanation=rollout.explanation[:MAX_EXPLANATION],
    )
