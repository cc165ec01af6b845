"""The figures of a comparison, which `--json` prints."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec
import numpy as np

from gvm_stream.commands.compare.intervals import MeanInterval, RatioInterval, mean_interval
from gvm_stream.commands.compare.runs import Cost
from gvm_stream.stream.report.heldout_scores import Measure
from gvm_stream.stream.report.schema import HeldoutChange

NEAR = 0.9
"""Share of the cost of an evaluation from which on that evaluation tells the accuracy well enough."""


class CostToTarget(msgspec.Struct, frozen=True):
    """The tokens or seconds until the target."""

    runs: list[float | None]
    """Cost of each run; None for a run that never reaches the target."""
    mean: MeanInterval | None
    """Mean cost; None unless all runs reach the target."""
    ratio: RatioInterval | None
    """Cost of the first arm divided by that of this arm."""
    at_least: bool
    """Whether the ratio is a lower bound, because a run of the first arm ended below the target."""


class RunCurves(msgspec.Struct, frozen=True):
    name: str
    seed: Any
    outcome: str
    tokens: Sequence[float]
    seconds: Sequence[float]
    accuracy: Sequence[float]
    greedy: tuple[float, float] | None = None
    """The measure with greedy decoding, at the first and the last evaluation."""
    changes: dict[str, HeldoutChange] = {}
    """Changes from the first evaluation to the last, paired by prompt."""
    sampled: tuple[float, float] | None = None
    """The measure with sampling at these two evaluations, if the run has both."""
    restarted: bool = False
    """Whether the run was resumed or lost a process, which adds to its time."""


class ArmResult(msgspec.Struct, frozen=True):
    name: str
    runs: list[RunCurves]
    not_comparable: list[str]
    """Why its accuracy does not mean the same as that of the first arm."""
    tokens_to_target: CostToTarget | None
    seconds_to_target: CostToTarget | None
    tokens: MeanInterval
    """Tokens until the last evaluation."""
    accuracy_before: MeanInterval
    accuracy_after: MeanInterval
    accuracy_at_equal_tokens: MeanInterval
    accuracy_at_equal_seconds: MeanInterval
    leads: dict[Cost, MeanInterval]
    """Its accuracy minus that of the first arm, at equal tokens and at equal seconds; empty if they do not compare."""
    pass_at_k: dict[str, MeanInterval]
    """pass@k at the last evaluation, for each k that all runs of the arm have measured."""

    @property
    def seeds(self) -> int:
        return len({str(run.seed) for run in self.runs})

    @property
    def reaches_target_unseen(self) -> bool:
        """Whether all runs reach the target before their second evaluation, so that any lower cost is possible."""
        if self.tokens_to_target is None:
            return False
        costs = zip(self.tokens_to_target.runs, self.runs, strict=True)
        return all(cost and cost <= run.tokens[1] for cost, run in costs)

    def to_target(self, cost: Cost) -> CostToTarget | None:
        return self.tokens_to_target if cost == "tokens" else self.seconds_to_target

    def is_unseen_at(self, cost: Cost, at: float) -> bool:
        """Return whether a cost lies well before the second evaluation of all runs, so that they may be further."""
        return all(at < NEAR * getattr(run, cost)[1] for run in self.runs)

    def accuracy_at(self, cost: Cost, at: float) -> MeanInterval | None:
        """Return the accuracy at a cost in tokens or seconds, interpolated; None beyond the end of a finished run. A
        run that was cut short counts as far as it got."""
        if at > max(self.evaluated_at(cost)):
            return None
        curves = [(getattr(run, cost), run.accuracy) for run in self.runs]
        return mean_interval([float(np.interp(at, x, y)) for x, y in curves if at <= max(x)])

    def evaluated_at(self, cost: Cost) -> Sequence[float]:
        """Return the tokens or seconds at the evaluations of the shortest finished run, or else of the longest run."""
        finished = [getattr(run, cost) for run in self.runs if run.outcome == "finished"]
        found: Sequence[float] = (
            min(finished, key=max) if finished else max((getattr(run, cost) for run in self.runs), key=max)
        )
        return found


class RunComparison(msgspec.Struct, frozen=True):
    target_accuracy: float | None
    equal_tokens: float
    """The most tokens that every run has used."""
    equal_seconds: float
    arms: list[ArmResult]
    differing_keys: dict[str, list[Any]]
    """Value in each arm of every key that differs between arms."""
    notes: list[str]
    measure: Measure = "accuracy"
    """The held-out figure that all fields named after accuracy hold."""
    greedy: bool = False
    """Whether that figure is of greedy decoding."""
    counts_training: bool = True
    """Whether tokens are those generated for training plus those trained on, and not the former alone."""

    @property
    def score(self) -> str:
        return f"greedy {self.measure}" if self.greedy else self.measure

    @property
    def token_name(self) -> str:
        return "generated plus trained tokens" if self.counts_training else "generated tokens"

    def equal(self, cost: Cost) -> float:
        return self.equal_tokens if cost == "tokens" else self.equal_seconds
