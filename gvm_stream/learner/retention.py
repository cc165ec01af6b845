"""Which checkpoints of a run are kept: the newest for a resume, and others for the user."""

from __future__ import annotations

from collections.abc import Mapping, Set
from typing import NamedTuple

import msgspec

MIN_KEPT = 2
"""Number of newest checkpoints that a run always keeps, of which the older one is a reserve."""


class CheckpointState(msgspec.Struct, frozen=True, omit_defaults=True):
    """The content of a checkpoint's `state.json`."""

    step: int
    version: int
    timed: bool = False
    """True if it was saved only because of `learner.checkpoint_s`."""
    archived: bool = False
    """True if it was saved to stay, also if `learner.keep_every` changes or the run is extended."""


class Retention(NamedTuple):
    keep: int = MIN_KEPT
    """`learner.keep_checkpoints`; 0 means all."""
    every: int = 0
    """`learner.keep_every`."""

    @property
    def archives(self) -> bool:
        """True if older checkpoints are kept only for the user, so that the spool need not go back to them."""
        return bool(self.every or not self.keep)

    @property
    def for_resume(self) -> int:
        """Number of newest checkpoints from which the run can continue."""
        return MIN_KEPT if self.archives else self.keep

    def is_due(self, step: int) -> bool:
        return self.every > 0 and step % self.every == 0

    def state(self, step: int, version: int, *, timed: bool, last: bool) -> CheckpointState:
        """Return the state of a new checkpoint. `last` is true at the end of the run."""
        return CheckpointState(step, version, timed, bool(self.every) and (last or self.is_due(step)))

    def resumable(self, complete: Set[int], states: Mapping[int, CheckpointState]) -> set[int]:
        """Return those of the `complete` checkpoints that stay for a resume. Timed ones give way to the others."""
        steps = sorted(complete)
        outdated = {step for step in steps[:-MIN_KEPT] if step in states and states[step].timed}
        return set([step for step in steps if step not in outdated][-self.for_resume :])

    def archived(self, states: Mapping[int, CheckpointState]) -> set[int]:
        """Return the checkpoints that stay for the user."""
        if not self.archives:
            return set()
        steps = [
            step
            for step, state in sorted(states.items())
            if state.archived or (self.is_due(step) if self.every else not state.timed)
        ]
        return set(steps[-self.keep :])
