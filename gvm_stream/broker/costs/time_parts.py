"""Divides the time of a run into seven parts, by what holds up the next batch.

Every moment belongs to one part. While the learner has a batch, the time is the learner's, whatever producers do
meanwhile; the figures of that batch divide it further. Otherwise it belongs to what the batch waits for.

The parts decide nothing, so they are not in the journal. A small file carries them over a restart.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated, cast

import msgspec

from gvm_stream.broker.context import BrokerContext
from gvm_stream.broker.evaluation.schedule import waits_for_evaluation
from gvm_stream.broker.history.rows import StepRow
from gvm_stream.broker.peers.producer_side import ProducerSide
from gvm_stream.broker.stopping.ending import Ending
from gvm_stream.common.processes import timeline
from gvm_stream.stream.protocol import messages as m
from gvm_stream.stream.report.schema import TIME_PARTS, TimeReport

FILE = Path("allocator") / "time.json"
"""Path of the saved parts within the run directory."""
LEARNER = "learner"
"""The part of the time in which the learner has a batch, until its result divides it."""


class TimeParts:
    def __init__(
        self, context: BrokerContext, ending: Ending, producers: ProducerSide, now: float, earlier: Mapping[str, float]
    ) -> None:
        """`earlier` is what `read_parts` has of the time before this process."""
        self._context, self._state = context, context.state
        self._ending, self._producers = ending, producers
        self._seconds = _fitted(earlier, self._state.seconds, self._state.record.steps) | {LEARNER: 0.0}
        self._part, self._looked_at, self._has_begun = "start", now, False
        self._batches, self._batch_began_at = len(self._state.record.steps), now
        self._weights_s = 0.0
        """The last batch's time of weights. If its result was merely late, the next seems early, and takes it back."""
        self._complete = -1
        """The last batch that is known to be complete."""
        self._verdicts_s = 0.0
        """Estimate of how much of the time of sampling was that of verdicts."""
        self._journaled_s, self.journaled = self._state.seconds, self._parts()
        """The parts at the newest time in the journal, from which the clock of a restarted allocator goes on."""
        timeline.begin("run", self._part)

    def look(self, now: float) -> None:
        """Count the time since the last call. Call this after every change of the run."""
        state = self._state
        self._seconds[self._part] += now - self._looked_at
        self._looked_at = now
        if len(state.record.steps) != self._batches:
            self._batches = len(state.record.steps)
            self._end_batch(now, state.record.steps[-1].stats)
        learner_works = any(m.Published in learner.said for learner in self._context.peers.of("learner"))
        if not (learner_works or self._ending.message):
            self._end_batch(now, None)
        if (part := self._holding_up(learner_works=learner_works)) != self._part:
            self._part, self._has_begun = part, True
            timeline.switch("run", part)
        if state.seconds != self._journaled_s:
            self._journaled_s, self.journaled = state.seconds, self._parts()

    def heartbeat(self, message: m.Heartbeat) -> None:
        """Take a producer's heartbeat as a random sample of its time. Only it knows when its engine has run dry."""
        if self._part == "sampling" and message.waiting_for == "verdicts":
            self._verdicts_s += self._context.config.stream.heartbeat_s / len(self._context.peers.of("producer"))

    def report(self, now: float) -> TimeReport:
        self.look(now)
        return cast("TimeReport", {part: round(seconds, 3) for part, seconds in self._parts().items()})

    def _parts(self) -> dict[str, float]:
        parts = dict(self._seconds)
        parts["training"] += parts.pop(LEARNER)
        verdicts = min(self._verdicts_s, parts["sampling"])
        return parts | {"sampling": parts["sampling"] - verdicts, "verdicts": parts["verdicts"] + verdicts}

    def _end_batch(self, now: float, stats: m.StepStats | None) -> None:
        """Divide the learner's time since its last result. Where it neither trained nor waited, it published or saved
        weights. The rest is the way of the batch and of its result, or was lost with a learner."""
        seconds = self._seconds
        left, seconds[LEARNER] = seconds[LEARNER], 0.0
        training = weights = 0.0
        if stats and stats.seconds >= 0 and stats.wait_seconds >= 0:
            training = min(stats.seconds, left)
            other = now - self._batch_began_at - stats.seconds - stats.wait_seconds
            weights = max(min(other, left - training), -self._weights_s)
        seconds["training"] += training
        seconds["weights"] += weights
        seconds["waiting"] += left - training - weights
        self._weights_s = max(weights, 0.0)
        self._batch_began_at = now

    def _holding_up(self, *, learner_works: bool) -> str:
        state = self._state
        if self._ending.message:
            return "waiting"
        step, evaluates = state.allocator.committed_steps, state.evaluation.current is not None
        if learner_works and step < state.steps and self._is_complete(step) and not waits_for_evaluation(state):
            return LEARNER
        if learner_works and step >= state.steps and not evaluates:
            return "weights"  # the last checkpoint
        versions = [
            peer.version for peer in self._context.peers.of("producer") if peer.version >= 0 and not peer.outage
        ]
        if not (learner_works and versions):
            return "waiting" if self._has_begun else "start"
        if max(versions) < self._producers.version or (not state.num_running and max(versions) < state.newest_version):
            return "weights"
        return "evaluations" if evaluates else "sampling" if state.num_running else "waiting"

    def _is_complete(self, step: int) -> bool:
        if self._complete != step and self._state.allocator.batch(step) is not None:
            self._complete = step
        return self._complete == step


def _fitted(saved: Mapping[str, float], seconds: float, steps: Sequence[StepRow]) -> dict[str, float]:
    """Return parts that add up to `seconds`. Time that `saved` lacks, as in a run of an earlier release, is divided by
    the learner's figures alone."""
    parts = {part: saved.get(part, 0.0) for part in TIME_PARTS}
    known = sum(parts.values())
    if known > seconds:
        return {part: value * seconds / known for part, value in parts.items()}
    left, later = seconds - known, [row.stats for row in steps if row.seconds > known]
    for part, figures in (("training", [s.seconds for s in later]), ("sampling", [s.wait_seconds for s in later])):
        taken = min(sum(figure for figure in figures if figure > 0), left)
        parts[part] += taken
        left -= taken
    parts["waiting"] += left
    return parts


def read_parts(run: Path) -> dict[str, float]:
    """Return the saved parts; none if their file is missing or damaged."""
    with suppress(OSError, ValueError):
        return msgspec.json.decode((run / FILE).read_bytes(), type=dict[str, Annotated[float, msgspec.Meta(ge=0)]])
    return {}


def save_parts(run: Path, parts: Mapping[str, float]) -> None:
    """Save the parts if that is possible. It does not wait for the disk, which the journal needs."""
    temporary = (run / FILE).with_suffix(".tmp")
    try:
        temporary.write_bytes(msgspec.json.encode(parts))
        temporary.replace(run / FILE)
    except OSError:
        with suppress(OSError):
            temporary.unlink()
