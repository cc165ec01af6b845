"""Which checkpoints of a run are kept: the newest for a resume, and others for the user."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Set
from pathlib import Path
from typing import NamedTuple

import msgspec

from gvm_stream.common.files import checkpoint_folders
from gvm_stream.config import Config
from gvm_stream.config.origins import KeyOrigin, Origins

MIN_KEPT = 2
"""Number of newest checkpoints that a run always keeps, of which the older one is a reserve."""
LIMIT = "learner.keep_checkpoints"


class CheckpointState(msgspec.Struct, frozen=True, omit_defaults=True):
    """The content of a checkpoint's `state.json`."""

    step: int
    version: int
    timed: bool = False
    """True if it was saved only because of `learner.checkpoint_s`."""
    archived: bool | None = None
    """True if it was saved to stay, and False if only for a resume. None if that is unknown: earlier releases do not
    always say it, and the file may have been removed."""
    last: bool = False
    """True if the run has ended with it."""


def read_states(root: Path) -> dict[int, CheckpointState]:
    """Return the states of all checkpoints in `root` by step, oldest first, including damaged ones."""
    found = {}
    for step, path in checkpoint_folders(root):
        try:
            found[step] = msgspec.json.decode((path / "state.json").read_bytes(), type=CheckpointState)
        except (OSError, msgspec.DecodeError):
            is_empty = path.is_dir() and os.access(path, os.R_OK) and not os.listdir(path)
            found[step] = CheckpointState(step, 0, archived=False if is_empty else None)
    return found


def saved_to_stay(states: Mapping[int, CheckpointState]) -> set[int]:
    """Return the checkpoints that only an explicit limit may delete. A run that has any also keeps those with which
    it has ended."""
    steps = {step for step, state in states.items() if state.archived or (state.archived is None and not state.timed)}
    return steps and steps | {step for step, state in states.items() if state.last}


def limit_is_given(origins: Origins | None) -> bool:
    """Return whether the user has set `learner.keep_checkpoints`, which its value does not show if it is 2."""
    return (origins or {}).get(LIMIT, KeyOrigin.DEFAULT).is_given


class Retention(NamedTuple):
    keep: int = MIN_KEPT
    """`learner.keep_checkpoints`; 0 means all."""
    every: int = 0
    """`learner.keep_every`."""
    given: bool = False
    """True if the user has set `keep`."""
    protected: Set[int] = frozenset()
    """Checkpoints from before a resume that `keep` does not count, because it is only the default."""

    @classmethod
    def of_run(cls, root: Path, keep: int, every: int, *, given: bool) -> Retention:
        """Return the retention of a run that begins or continues with the checkpoints in `root`."""
        given |= keep != MIN_KEPT
        return cls(keep, every, given, frozenset() if given else saved_to_stay(read_states(root)))

    @property
    def archives(self) -> bool:
        """True if older checkpoints are kept only for the user, so that the spool need not go back to them."""
        return bool(self.every or not self.keep)

    @property
    def for_resume(self) -> int:
        """Number of newest checkpoints from which the run can continue."""
        return MIN_KEPT if self.archives else self.keep

    @property
    def leaves_only_last(self) -> bool:
        return self.keep == MIN_KEPT and not self.every

    def is_due(self, step: int) -> bool:
        return self.every > 0 and step % self.every == 0

    def state(self, step: int, version: int, *, timed: bool, last: bool) -> CheckpointState:
        """Return the state of a new checkpoint. `last` is true at the end of the run."""
        archived = last or self.is_due(step) if self.every else self.given and not timed
        return CheckpointState(step, version, timed, archived, last)

    def resumable(self, complete: Set[int], states: Mapping[int, CheckpointState]) -> set[int]:
        """Return those of the `complete` checkpoints that stay for a resume. Timed ones give way to the others."""
        steps = sorted(complete)
        outdated = {step for step in steps[:-MIN_KEPT] if step in states and states[step].timed}
        return set([step for step in steps if step not in outdated][-self.for_resume :])

    def archived(self, states: Mapping[int, CheckpointState]) -> set[int]:
        """Return the checkpoints that stay for the user."""
        counted = sorted(self._counted(states) - self.protected)
        return {*self.protected, *(() if self.leaves_only_last else counted[-self.keep :])}

    def _counted(self, states: Mapping[int, CheckpointState]) -> set[int]:
        due = {step for step, state in states.items() if (self.is_due(step) if self.every else not state.timed)}
        return due | saved_to_stay(states)

    def outdated(self, states: Mapping[int, CheckpointState], to_come: int) -> set[int]:
        """Return the checkpoints that were saved to stay, and are deleted if `to_come` further ones are."""
        room = max(0, (1 if self.leaves_only_last else self.keep) - to_come)
        beyond = sorted(self._counted(states), reverse=True)[room:] if self.keep else []
        return saved_to_stay(states).intersection(beyond) - self.protected


def retention_notice(config: Config, *, given: bool) -> str:
    """Return what a resume does to the checkpoints that were saved to stay, or an empty string if that is plain.
    `given` is `limit_is_given`."""
    root, learner = Path(config.run.dir, "checkpoints"), config.learner
    retention = Retention.of_run(root, learner.keep_checkpoints, learner.keep_every, given=given)
    states, interval = read_states(root), learner.keep_every or learner.checkpoint_every
    start, end = max(states, default=0), config.run.steps
    if steps := retention.outdated(states, (end - 1) // interval - start // interval + 1 if start < end else 0):
        return (
            f"warning: {LIMIT} = {retention.keep} deletes the checkpoints {_names(steps)} in {root} as newer ones are "
            "saved; 0, or no save_total_limit, would keep all"
        )
    if retention.protected:
        return f"the checkpoints {_names(retention.protected)} stay, since {LIMIT} is not given"
    return ""


def _names(steps: Iterable[int]) -> str:
    return ", ".join(f"step-{step:06d}" for step in sorted(steps))
