"""The comparison of runs. Those that differ only in their seed are one arm, and the first arm is the baseline."""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import get_args

import msgspec

from gvm_stream.commands.compare.contents import differences, other_measures_of
from gvm_stream.commands.compare.curves import LearningCurve, accuracy_at, cost_ratio, is_seen_behind, lead_bounds
from gvm_stream.commands.compare.intervals import mean_interval
from gvm_stream.commands.compare.keys import beside_allocation
from gvm_stream.commands.compare.notes import about_arm, about_measures, about_runs
from gvm_stream.commands.compare.result import ArmResult, CostToTarget, RunComparison, RunCurves
from gvm_stream.commands.compare.runs import ComparedRun, Cost
from gvm_stream.stream.report.heldout_scores import Measure, choose_measure

TARGET_SHARE = 0.9
"""Share of the gain that all runs have in common, at which the target lies unless it is given. At the very top, where
curves are flat, the cost is mostly noise."""
ROUNDING = 1e-9
"""Smallest rise that counts: the mean of ranks is constant up to rounding, and its error is 0."""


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
    greedy = all(run.greedy_can_judge(measure) for run in runs)
    runs = [msgspec.structs.replace(run, judged_greedily=greedy) for run in runs]
    if not (counts_training := all(run.counts_training for run in runs)):
        runs = [run.without_training() for run in runs]
    arms = _arms(runs)
    target = _default_target(runs, measure) if target is None else target
    equal = {cost: min(run.curve(cost).cost[-1] for run in runs) for cost in get_args(Cost)}
    results = [_result(arm, arms[0], target, equal) for arm in arms]
    keys = differences([arm[0] for arm in arms])
    notes = [*left_out, *about_runs(runs), *about_measures(runs, measure)]
    if target is None:
        notes.append(f"There is no target: no {measure} rose by more than its error. Choose one with --{measure}.")
    for number, (result, arm) in enumerate(zip(results, arms, strict=True), 1):
        others = beside_allocation([*differences([arms[0][0], arm[0]])])
        notes += [f"Arm {number} {words}." for words in about_arm(result, measure, others)]
    return RunComparison(
        target, equal["tokens"], equal["seconds"], results, keys, notes, measure, greedy, counts_training
    )


def _arms(runs: Sequence[ComparedRun]) -> list[list[ComparedRun]]:
    arms: list[list[ComparedRun]] = []
    for run in runs:
        # A run without checksums is like two others that differ in theirs, so every run of an arm is asked.
        own = next((arm for arm in arms if not any(differences([run, other]) for other in arm)), None)
        if own is None:
            arms.append([run])
        else:
            own.append(run)
    return arms


def _default_target(runs: Sequence[ComparedRun], measure: Measure) -> float | None:
    """Return an accuracy near the highest that all runs reach. Runs that did not learn do not count, nor do those that
    were cut short if there are others, nor those that were evaluated differently from the first."""
    runs = [run for run in runs if not other_measures_of(runs[0], run)]
    rising = [run.curve("tokens").monotone() for run in runs]
    start = max(curve[0] for curve in rising)
    ends = [
        (run.outcome != "finished", curve[-1])
        for run, curve in zip(runs, rising, strict=True)
        if curve[-1] - start > ROUNDING + run.margin(measure)
    ]
    if not ends:
        return None
    target = start + TARGET_SHARE * (min(ends)[1] - start)
    rounded = math.floor(100 * target + 1e-9) / 100
    return rounded if rounded > (start + target) / 2 else target


def _result(
    arm: Sequence[ComparedRun],
    baseline: Sequence[ComparedRun],
    target: float | None,
    equal: Mapping[Cost, float],
) -> ArmResult:
    not_comparable = [*dict.fromkeys(reason for a in baseline for b in arm for reason in other_measures_of(a, b))]
    against = () if arm is baseline or not_comparable else baseline
    curves = [run.curve("tokens") for run in arm]
    last = [{k: value for k, value in run.evaluations[-1].pass_at_k.items() if value is not None} for run in arm]
    at_equal = {cost: accuracy_at([run.curve(cost) for run in arm], at) for cost, at in equal.items()}
    bounds = {
        cost: lead_bounds(_by_seed(against, cost), _by_seed(arm, cost), at) for cost, at in equal.items() if against
    }
    return ArmResult(
        name=_name([run.name for run in arm]),
        runs=[_curves(run) for run in arm],
        not_comparable=not_comparable,
        tokens_to_target=None if target is None else _cost(arm, against, "tokens", target),
        seconds_to_target=None if target is None else _cost(arm, against, "seconds", target),
        tokens=mean_interval([curve.cost[-1] for curve in curves]),
        accuracy_before=mean_interval([curve.accuracy[0] for curve in curves]),
        accuracy_after=mean_interval([curve.accuracy[-1] for curve in curves]),
        accuracy_at_equal_tokens=at_equal["tokens"],
        accuracy_at_equal_seconds=at_equal["seconds"],
        leads={
            cost: least
            for cost, (least, _) in bounds.items()
            if at_equal[cost] and accuracy_at([run.curve(cost) for run in against], equal[cost])
        },
        lead_bounds=bounds,
        pass_at_k={
            k: mean_interval([row[k] for row in last])
            for k in sorted(last[0], key=int)
            if all(k in row for row in last)
        },
    )


def _curves(run: ComparedRun) -> RunCurves:
    first, last, curve = run.evaluations[0], run.evaluations[-1], run.curve("tokens")
    costs = curve.cost, run.curve("seconds").cost
    seed = run.config["run.seed"]
    found = RunCurves(
        run.name, seed, run.outcome, *costs, curve.accuracy, changes=last.changes, restarted=run.restarted
    )
    if not (first.greedy and last.greedy):
        return found
    greedy, sampled = (first.greedy.accuracy, last.greedy.accuracy), (first.accuracy or 0.0, last.accuracy or 0.0)
    return msgspec.structs.replace(found, greedy=greedy, sampled=sampled)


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
    behind, ahead = (base, own) if ratio and ratio["times"] > 1 else (own, base)
    seen = ratio is not None and is_seen_behind([*behind.values()], [*ahead.values()], target)
    return CostToTarget(found, mean_interval(reached) if len(reached) == len(found) else None, ratio, at_least, seen)


def _by_seed(arm: Sequence[ComparedRun], cost: Cost) -> dict[tuple[str, int], LearningCurve]:
    """Return the curves by their seed and the number of runs with that seed so far."""
    seen, curves = Counter[str](), {}
    for run in arm:
        seen[run.seed] += 1
        curves[run.seed, seen[run.seed]] = run.curve(cost)
    return curves
