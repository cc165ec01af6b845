"""The figures of a comparison, which `--json` prints."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import Any

import msgspec

from gvm_stream.commands.compare.intervals import MeanInterval, RatioInterval, mean_interval
from gvm_stream.commands.compare.runs import Cost
from gvm_stream.stream.report.heldout_scores import Measure
from gvm_stream.stream.report.schema import HeldoutChange


class CostToTarget(msgspec.Struct, frozen=True):
    """The tokens or seconds until the first evaluation at the target."""

    runs: list[float | None]
    """Cost of each run; None for a run that never reaches the target."""
    mean: MeanInterval | None
    """Mean cost; None unless all runs reach the target."""
    ratio: RatioInterval | None
    """Cost of the first arm divided by that of this arm."""
    at_least: bool
    """Whether the ratio is a lower bound, because a run of the first arm ended below the target."""
    seen_behind: bool
    """Whether the costlier of the two arms was evaluated below the target at the cost of the other."""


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
    accuracy_at_equal_tokens: MeanInterval | None
    """None unless all its runs were evaluated at that cost, as for the seconds."""
    accuracy_at_equal_seconds: MeanInterval | None
    leads: dict[Cost, MeanInterval]
    """Its accuracy minus that of the first arm, at the equal costs at which both were evaluated, if they compare."""
    lead_bounds: dict[Cost, tuple[MeanInterval, MeanInterval]]
    """The least and the greatest such lead, by the evaluations before and after each cost."""
    pass_at_k: dict[str, MeanInterval]
    """pass@k at the last evaluation, for each k that all runs of the arm have measured."""

    @property
    def seeds(self) -> int:
        return len({str(run.seed) for run in self.runs})

    @property
    def reaches_target_unseen(self) -> bool:
        """Whether all runs are at the target in their second evaluation, so that any lower cost is possible."""
        if self.tokens_to_target is None:
            return False
        costs = zip(self.tokens_to_target.runs, self.runs, strict=True)
        return all(cost and cost <= run.tokens[1] for cost, run in costs)

    def to_target(self, cost: Cost) -> CostToTarget | None:
        return self.tokens_to_target if cost == "tokens" else self.seconds_to_target

    def evaluations(self, cost: Cost) -> list[tuple[float, MeanInterval]]:
        """Return the mean cost and accuracy of the runs' first evaluations, of their second ones and so on, and at the
        end of their last ones. Runs that were cut short count only if none has finished."""
        runs = [run for run in self.runs if run.outcome == "finished"] or self.runs
        numbers = [*range(min(len(run.accuracy) for run in runs) - 1), -1]
        return [
            (statistics.fmean(getattr(run, cost)[i] for run in runs), mean_interval([run.accuracy[i] for run in runs]))
            for i in numbers
        ]


class RunComparison(msgspec.Struct, frozen=True):
    target_accuracy: float | None
    equal_tokens: float
    """The most tokens that every run has used."""
    equal_seconds: float
    arms: list[ArmResult]
    differing_keys: dict[str, list[Any]]
    """Value in each arm of every key and checksum that differs between arms."""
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
