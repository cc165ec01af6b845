"""Sentences on what limits a comparison."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence

from gvm_stream.commands.compare.result import ArmResult
from gvm_stream.commands.compare.runs import ComparedRun
from gvm_stream.common.private_files import KEYED
from gvm_stream.stream.report.heldout_scores import Measure


def about_runs(runs: Sequence[ComparedRun]) -> Iterator[str]:
    for run in runs:
        if run.outcome != "finished":
            yield f"{run.name} ended after {run.steps:,} batches ({run.outcome}), and counts as far as it got."
    if len(by_code := {run.reward_code: run.name for run in runs if run.reward_code}) > 1:
        kinds = {(":" in code, code.partition(KEYED)[2]) for code in by_code}  # of different releases or users
        differs = "may differ" if len(kinds) > 1 else "differs"
        names = ", ".join(by_code.values())
        yield f"The code of the rewards {differs} between {names}, so their scores may not compare."
    first = [run.name for run in runs if run.heldout_rows == "first"]
    unchecked = any("heldout_rows" not in run.checksums for run in runs)
    if first and unchecked and any(run.heldout_rows == "sample" for run in runs):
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
    for content, name in (("model", "models"), ("heldout_rows", "data")):
        if len(runs) > 1 and (unknown := [run.name for run in runs if content not in run.checksums]):
            yield f"There are no checksums of the {name} of {', '.join(unknown)}, so equal paths count as equal {name}."


def about_measures(runs: Sequence[ComparedRun], measure: Measure) -> Iterator[str]:
    """Yield what the scores, tokens and times of these runs do not tell."""
    by_note: dict[str, list[str]] = defaultdict(list)
    for run in runs:
        for note in _about_measures(run, measure):
            by_note[note].append(run.name)
    for note, names in by_note.items():
        yield f"{', '.join(names)}: {note}"


def _about_measures(run: ComparedRun, measure: Measure) -> Iterator[str]:
    verdict = run.verdicts.get(measure)
    if verdict and (note := verdict.harm or verdict.note):
        yield note
    if not run.greedy_points:
        yield f"Without greedy evaluations, all runs are judged by sampled {measure}, which sharpening raises too."
    if math.isinf(run.margin(measure)):
        yield "The change has no interval, as with a single held-out prompt."
    if not run.counts_training:
        yield "The report has no trained tokens, so only the generated tokens of all runs count."
    if run.restarted:
        yield "The time may include a further start and repeated batches, since the run was resumed or lost a process."


def about_arm(arm: ArmResult, measure: Measure, beside_allocation: Sequence[str]) -> Iterator[str]:
    runs, seeds = len(arm.runs), arm.seeds
    if arm.not_comparable:
        yield f"is not comparable with arm 1: it was evaluated with {' and '.join(arm.not_comparable)}"
    if beside_allocation:
        yield f"also differs from arm 1 in {', '.join(beside_allocation)}, so this is no test of allocation alone"
    if runs == 1:
        yield "has one seed, so it has no intervals and a difference may be chance: repeat it with further seeds"
    elif seeds < runs:
        yield f"repeats a seed in its {runs} runs, so its intervals may be too narrow"
    costs = arm.tokens_to_target.runs if arm.tokens_to_target else []
    if missed := costs.count(None):
        yield "never reaches the target" + (f" in {missed} of its {runs} runs" if missed < runs else "")
    if arm.reaches_target_unseen:
        advice = "set eval.temperature = 0 for a greedy curve" if arm.runs[0].greedy else "lower eval.every_steps"
        yield f"is at the target in its second evaluation, and may have reached it much earlier: {advice}"
    if 0 in costs:
        yield f"is at the target before training: choose a higher --{measure}"
