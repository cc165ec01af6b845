"""The comparison of runs. Those that differ only in their seed are one arm, and the first arm is the baseline."""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec
import numpy as np

from gvm_stream.commands.compare.curves import LearningCurve, cost_ratio
from gvm_stream.commands.compare.intervals import MeanInterval, RatioInterval, mean_interval
from gvm_stream.commands.compare.keys import differing, experiment, other_measures
from gvm_stream.commands.compare.runs import ComparedRun, Cost
from gvm_stream.heldout_scores import Measure, choose_measure, unpaired_margin
from gvm_stream.wire.report import HeldoutChange

TARGET_SHARE = 0.9
"""Share of the gain that all runs have in common, at which the target lies unless it is given. At the very top, where
curves are flat, the cost is mostly noise."""
ROUNDING = 1e-9
"""Smallest rise that counts: the mean of ranks is constant up to rounding, and its error is 0."""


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


class ArmResult(msgspec.Struct, frozen=True):
    name: str
    runs: list[RunCurves]
    not_comparable: list[str]
    """Why its accuracy does not mean the same as that of the first arm."""
    tokens_to_target: CostToTarget | None
    seconds_to_target: CostToTarget | None
    tokens: MeanInterval
    """Tokens generated for training until the last evaluation."""
    accuracy_before: MeanInterval
    accuracy_after: MeanInterval
    accuracy_at_equal_tokens: MeanInterval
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

    def accuracy_at(self, cost: Cost, at: float) -> MeanInterval | None:
        """Return the accuracy at a cost in tokens or seconds, interpolated, over the runs that reached that cost."""
        curves = [(getattr(run, cost), run.accuracy) for run in self.runs]
        values = [float(np.interp(at, x, y)) for x, y in curves if at <= max(x)]
        return mean_interval(values) if values else None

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
    """The most tokens that every run has generated for training."""
    arms: list[ArmResult]
    differing_keys: dict[str, list[Any]]
    """Value in each arm of every key that differs between arms."""
    notes: list[str]
    measure: Measure = "accuracy"
    """The held-out figure that all fields named after accuracy hold."""


def compare(
    runs: Sequence[ComparedRun],
    accuracy: float | None = None,
    left_out: Sequence[str] = (),
    reward: float | None = None,
) -> RunComparison:
    """Compare runs at a target accuracy or reward, or at a default one. `left_out` are sentences about further runs."""
    measure: Measure = "accuracy" if reward is None else "reward"
    target = accuracy if reward is None else reward
    if target is None:
        evaluations = [(row.accuracy, row.reward) for run in runs for row in run.evaluations]
        measure = choose_measure(evaluations, guessed=any(run.success_guessed for run in runs))
    runs = [run.by_reward() for run in runs] if measure == "reward" else runs
    arms = _arms(runs)
    target = _default_target(runs, measure) if target is None else target
    equal_tokens = min(run.evaluations[-1].tokens for run in runs)
    results = [_result(arm, arms[0], target, equal_tokens, measure) for arm in arms]
    configs = [experiment(arm[0].config) for arm in arms]
    keys = {key: [config.get(key) for config in configs] for key in differing(configs)}
    notes = [*left_out, *_about_runs(runs)]
    of_greedy = {run.name: run.greedy_notes.get(measure) for run in runs}
    for note in dict.fromkeys(filter(None, of_greedy.values())):
        notes.append(f"{', '.join(name for name, own in of_greedy.items() if own == note)}: {note}")
    if unsure := [run.name for run in runs if math.isinf(_half_width(run, measure))]:
        notes.append(f"{', '.join(unsure)}: The change has no interval, as with a single held-out prompt.")
    if target is None:
        notes.append(f"There is no target: no {measure} rose by more than its error. Choose one with --{measure}.")
    for number, result in enumerate(results, 1):
        notes += [f"Arm {number} {words}." for words in _about_arm(result, measure)]
    return RunComparison(target, equal_tokens, results, keys, notes, measure)


def _arms(runs: Sequence[ComparedRun]) -> list[list[ComparedRun]]:
    arms: list[list[ComparedRun]] = []
    configs: list[dict[str, Any]] = []
    for run in runs:
        if (config := experiment(run.config)) not in configs:
            configs.append(config)
            arms.append([])
        arms[configs.index(config)].append(run)
    return arms


def _default_target(runs: Sequence[ComparedRun], measure: Measure) -> float | None:
    """Return an accuracy near the highest that all runs reach. Runs that did not learn do not count, nor do those that
    were cut short if there are others, nor those that were evaluated differently from the first."""
    runs = [run for run in runs if not other_measures(runs[0].config, run.config)]
    rising = [run.curve("tokens").monotone() for run in runs]
    start = max(curve[0] for curve in rising)
    ends = [
        (run.outcome != "finished", curve[-1])
        for run, curve in zip(runs, rising, strict=True)
        if curve[-1] - start > ROUNDING + _half_width(run, measure)
    ]
    if not ends:
        return None
    target = start + TARGET_SHARE * (min(ends)[1] - start)
    rounded = math.floor(100 * target + 1e-9) / 100
    return rounded if rounded > (start + target) / 2 else target


def _half_width(run: ComparedRun, measure: Measure) -> float:
    """Return half the width of the interval of a run's change; infinity if it has none."""
    first, last = run.evaluations[0], run.evaluations[-1]
    if paired := last.changes.get(measure):
        return paired["mean"] - paired["low"]
    return unpaired_margin(*((row.accuracy, row.standard_error) for row in (first, last)), measure=measure) or math.inf


def _result(
    arm: Sequence[ComparedRun],
    baseline: Sequence[ComparedRun],
    target: float | None,
    equal_tokens: float,
    measure: Measure,
) -> ArmResult:
    not_comparable = other_measures(baseline[0].config, arm[0].config)
    against = () if arm is baseline or not_comparable else baseline
    curves = [run.curve("tokens") for run in arm]
    last = [{k: value for k, value in run.evaluations[-1].pass_at_k.items() if value is not None} for run in arm]
    return ArmResult(
        name=_name([run.name for run in arm]),
        runs=[_curves(run, measure) for run in arm],
        not_comparable=not_comparable,
        tokens_to_target=None if target is None else _cost(arm, against, "tokens", target),
        seconds_to_target=None if target is None else _cost(arm, against, "seconds", target),
        tokens=mean_interval([curve.cost[-1] for curve in curves]),
        accuracy_before=mean_interval([curve.accuracy[0] for curve in curves]),
        accuracy_after=mean_interval([curve.accuracy[-1] for curve in curves]),
        accuracy_at_equal_tokens=mean_interval([curve.accuracy_at(equal_tokens) for curve in curves]),
        pass_at_k={
            k: mean_interval([row[k] for row in last])
            for k in sorted(last[0], key=int)
            if all(k in row for row in last)
        },
    )


def _curves(run: ComparedRun, measure: Measure) -> RunCurves:
    first, last, curve = run.evaluations[0], run.evaluations[-1], run.curve("tokens")
    greedy = (getattr(first.greedy, measure), getattr(last.greedy, measure)) if first.greedy and last.greedy else None
    costs = curve.cost, run.curve("seconds").cost
    return RunCurves(run.name, run.config["run.seed"], run.outcome, *costs, curve.accuracy, greedy, last.changes)


def _name(names: Sequence[str]) -> str:
    """Return a pattern that the names of all runs of an arm match, or else the first name and how many follow."""
    if len(names) == 1:
        return names[0]
    start = os.path.commonprefix(names)  # noqa: RUF071  # by characters, not by folders
    end = os.path.commonprefix([name.removeprefix(start)[::-1] for name in names])[::-1]  # noqa: RUF071
    return f"{start}*{end}" if start or end else f"{names[0]} and {len(names) - 1} more"


def _cost(arm: Sequence[ComparedRun], baseline: Sequence[ComparedRun], cost: Cost, target: float) -> CostToTarget:
    own, base = _by_seed(arm, cost), _by_seed(baseline, cost)
    found = [curve.cost_to(target) for curve in own.values()]
    reached = [value for value in found if value is not None]
    ratio = cost_ratio(base, own, target) if base else None
    at_least = ratio is not None and any(curve.cost_to(target) is None for curve in base.values())
    return CostToTarget(found, mean_interval(reached) if len(reached) == len(found) else None, ratio, at_least)


def _by_seed(arm: Sequence[ComparedRun], cost: Cost) -> dict[tuple[str, int], LearningCurve]:
    """Return the curves by their seed and the number of runs with that seed so far."""
    seen, curves = Counter[str](), {}
    for run in arm:
        seen[run.seed] += 1
        curves[run.seed, seen[run.seed]] = run.curve(cost)
    return curves


def _about_runs(runs: Sequence[ComparedRun]) -> Iterator[str]:
    for run in runs:
        if run.outcome != "finished":
            yield f"{run.name} ended after {run.steps:,} batches ({run.outcome}), and counts as far as it got."
    if len(by_code := {run.reward_code: run.name for run in runs if run.reward_code}) > 1:
        differs = "may differ" if len({":" in code for code in by_code}) > 1 else "differs"  # of different releases
        names = ", ".join(by_code.values())
        yield f"The code of the rewards {differs} between {names}, so their scores may not compare."
    first = [run.name for run in runs if run.heldout_rows == "first"]
    if first and any(run.heldout_rows == "sample" for run in runs):
        yield (
            f"In {', '.join(first)}, begun by an earlier version, accuracy is that of the first held-out rows, and in "
            "others that of a random sample. A difference may be due to the prompts."
        )
    older = [run.name for run in runs if run.evaluations[0].reward is None]
    if 0 < len(older) < len(runs):
        yield (
            f"In {', '.join(older)}, from an earlier version, accuracy is the mean reward. That is the same as the "
            "share of successes only if rewards are 0 or 1."
        )


def _about_arm(arm: ArmResult, measure: Measure) -> Iterator[str]:
    runs, seeds = len(arm.runs), arm.seeds
    if arm.not_comparable:
        yield f"is not comparable with arm 1: it was evaluated with {' and '.join(arm.not_comparable)}"
    if runs == 1:
        yield "has one seed, so it has no intervals and a difference may be chance: repeat it with another run.seed"
    elif seeds < runs:
        yield f"repeats a seed in its {runs} runs, so its intervals may be too narrow"
    costs = arm.tokens_to_target.runs if arm.tokens_to_target else []
    if missed := costs.count(None):
        yield "never reaches the target" + (f" in {missed} of its {runs} runs" if missed < runs else "")
    if arm.reaches_target_unseen:
        yield "reaches the target before its second evaluation, so its cost is a guess: lower eval.every_steps"
    if 0 in costs:
        yield f"is at the target before training: choose a higher --{measure}"
