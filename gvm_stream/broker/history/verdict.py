"""The verdict on a run: whether the model has improved, from the first evaluation that counts to the last.

`judge` alone decides this. The log, `status`, the summary, the report, `compare`, `export` and the result of `train`
only show its verdict, so they cannot disagree.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from enum import Enum
from statistics import fmean
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from gvm_stream.broker.history.entropy import WINDOW, entropy_trend
from gvm_stream.stream.protocol.messages import StepStats
from gvm_stream.stream.report.diagnosis import is_still
from gvm_stream.stream.report.heldout_scores import (
    Measure,
    ScoreChange,
    estimate,
    measure_of,
    score_change,
    valid_evaluations,
)
from gvm_stream.stream.report.migrate import reward_failed
from gvm_stream.stream.report.schema import EvaluationReport, LearnerReport, RunReport

if TYPE_CHECKING:
    from gvm_stream.broker.history.record import Record

MORE_TRUNCATED = 0.1
"""Rise of the share of truncated responses that may explain a fall."""
RANKING_REWARDS = (
    "Rewards that only rank the responses of a group always have the same mean. With those, a held-out set with a "
    "verifier of its own (data.heldout_sets) shows progress."
)
UNEARNED_REWARD = "Training follows the reward. `gvm-stream rollouts` shows what earns it without being a success."


class RunFinding(Enum):
    """What has become of the model. The values are the first words of the summary."""

    IMPROVED = "The model improved"
    WORSE = "The model got worse"
    ONLY_SAMPLED = "The model improved only when sampled"
    ONLY_GREEDY = "The model improved only with greedy decoding"
    ONLY_REWARD = "Only the reward improved"
    UNCHANGED = "The model did not measurably improve"
    UNKNOWN = "Whether the model improved is not known"


class RunVerdict(msgspec.Struct, frozen=True):
    finding: RunFinding
    evidence: str
    """The figure that decides, or why there is none, as a sentence without its capital and its full stop."""
    note: str = ""
    """Sentences on how to read that figure."""
    advice: str = ""
    """Sentences on what to do."""
    other_scores: tuple[str, ...] = ()
    """The changes of the scores that do not decide, worded like `evidence`."""
    has_fallen: bool = False
    """Whether the deciding score has fallen beyond its interval. If the model may not be the cause, the finding is
    `UNKNOWN`."""
    first_is_best: bool = False
    """Whether the model got worse, and no checkpoint beats the one that the run began with."""
    only_sampled_rose: bool = False
    """Whether the sampled score has risen beyond its interval, and the greedy one has not."""
    greedy_misleads: bool = False
    """Whether the reward favours variety, which greedy decoding cannot earn."""

    @property
    def text(self) -> str:
        """The whole verdict in sentences."""
        return " ".join(filter(None, (f"{self.finding.value}: {self.evidence}.", self.note, self.advice)))

    @property
    def harm(self) -> str:
        """The warning about a score that has fallen; empty if it has not."""
        return self.text if self.has_fallen else ""


class JudgedHistory(NamedTuple):
    """What a verdict rests on."""

    evaluations: Sequence[EvaluationReport]
    """The evaluations that count."""
    measure: Measure
    steps: int
    stats_of: Callable[[int], StepStats]
    """Returns the figures of a batch. A running run is judged every second, so only those that are needed are read."""
    judged_in_groups: bool | None
    """Whether the reward gets the responses to a prompt together; None if that is not known."""
    reward_failed: bool
    reward_since: int
    has_heldout: bool = True
    was_interrupted: bool = False

    def batches(self) -> Iterator[StepStats]:
        """Yield the figures of the batches between the first evaluation and the last."""
        first, last = self.evaluations[0]["step"], self.evaluations[-1]["step"]
        return map(self.stats_of, range(first, min(last, self.steps)))


def verdict_so_far(record: Record, *, judged_in_groups: bool = False) -> RunVerdict:
    """Return the verdict on a run that is going on."""
    history = JudgedHistory(
        evaluations=msgspec.to_builtins(record.valid),
        measure=record.measure,
        steps=len(record.steps),
        stats_of=lambda step: record.steps[step].stats,
        judged_in_groups=judged_in_groups,
        reward_failed=record.diagnosis_kind == "reward_failed",
        reward_since=record.reward_since,
    )
    return judge(history)


def verdict_of(report: RunReport, measure: Measure | None = None) -> RunVerdict:
    """Return the verdict on the run of a report of any release, by its own measure unless one is given."""
    measure, rows = measure or measure_of(report), report["history"]["steps"]
    asked_for_groups = True if report["config"].get("verifier", {}).get("group") is True else None
    history = JudgedHistory(
        evaluations=[row for row in valid_evaluations(report) if estimate(row, measure)[0] is not None],
        measure=measure,
        steps=len(rows),
        stats_of=lambda step: _stats(rows[step]["stats"]),
        judged_in_groups=report.get("judged_in_groups", asked_for_groups),
        reward_failed=reward_failed(report),
        reward_since=report.get("reward_since", 0),
        has_heldout=report.get("heldout_prompts") != 0,
        was_interrupted=report.get("outcome") == "interrupted",
    )
    return judge(history)


_NOT_FINITE = {field.name: math.nan for field in msgspec.structs.fields(StepStats) if field.required}


def _stats(written: LearnerReport) -> StepStats:
    """Return the plain figures of a batch. JSON has null for one that was not finite."""
    figures = {name: value for name, value in written.items() if not isinstance(value, dict | None)}
    return msgspec.convert(_NOT_FINITE | figures, StepStats)


def judge(history: JudgedHistory) -> RunVerdict:
    """Compare the first and the last evaluation. A change counts only if its 95 % interval excludes 0."""
    if untold := _without_a_change(history):
        return untold
    first, last, measure = history.evaluations[0], history.evaluations[-1], history.measure
    sampled, greedy = score_change(first, last, measure), score_change(first, last, measure, greedy=True)
    assert sampled is not None
    doubt = _doubt(history)
    if not sampled.interval:
        advice = "There is no interval with a single held-out prompt, or for an evaluation by an earlier version."
        return RunVerdict(RunFinding.UNKNOWN, _in_words(sampled, history), note=doubt, advice=advice)

    reward = score_change(first, last, "reward") if measure == "accuracy" else None
    if reward and (reward.before, reward.after) == (sampled.before, sampled.after):
        reward = None  # it is the accuracy under another name
    greedy_misleads = bool(history.judged_in_groups and greedy and _ends_above(sampled, greedy))
    counted_greedy = None if greedy_misleads else greedy
    finding, deciding = _finding(sampled, counted_greedy, reward)
    others = [_in_words(score, history) for score in (greedy, reward) if score and score is not deciding]
    if sampled is not deciding:
        others.insert(0, f"when sampled, {_in_words(sampled, history)}")
    verdict = RunVerdict(
        finding,
        _in_words(deciding, history),
        note=doubt or _greedy_note(sampled, greedy, history, misleads=greedy_misleads),
        other_scores=tuple(others),
        has_fallen=finding is RunFinding.WORSE,
        only_sampled_rose=bool(counted_greedy and sampled.rose and not counted_greedy.rose),
        greedy_misleads=greedy_misleads,
    )
    if doubt and finding is not RunFinding.UNCHANGED:
        return msgspec.structs.replace(verdict, finding=RunFinding.UNKNOWN)
    if finding is not RunFinding.WORSE:
        return msgspec.structs.replace(verdict, advice=UNEARNED_REWARD if finding is RunFinding.ONLY_REWARD else "")
    checkpoint = _better_checkpoint(history)
    best = checkpoint or "the one that the run began with (model.path), and not checkpoints/best"
    advice = f"Likely cause: {_cause(history, reward)}. The best model is {best}."
    return msgspec.structs.replace(verdict, advice=advice, first_is_best=not checkpoint)


def _finding(
    sampled: ScoreChange, greedy: ScoreChange | None, reward: ScoreChange | None
) -> tuple[RunFinding, ScoreChange]:
    """Return the finding, and the score that shows it. A clear greedy change outranks the sampled one."""
    deciding = greedy or sampled
    if deciding.fell:
        return RunFinding.WORSE, deciding
    if deciding.rose:
        return RunFinding.ONLY_GREEDY if sampled.fell else RunFinding.IMPROVED, deciding
    if sampled.fell:
        return RunFinding.WORSE, sampled
    if sampled.rose:
        return RunFinding.ONLY_SAMPLED, deciding
    if reward and reward.rose:
        return RunFinding.ONLY_REWARD, deciding
    return RunFinding.UNCHANGED, deciding


def _without_a_change(history: JudgedHistory) -> RunVerdict | None:
    """Return the verdict if the evaluations cannot show any change."""
    if not history.has_heldout:
        return RunVerdict(
            RunFinding.UNKNOWN,
            "the run has no held-out prompts, so nothing was evaluated",
            note=_training_reward(history),
            advice="`gvm-stream eval` with --data.heldout measures the model and its checkpoints.",
        )
    if len(history.evaluations) < 2:
        note = "One is made before training, one after, and one every eval.every_steps batches."
        if history.reward_since:
            note += f" The reward changed after batch {history.reward_since}, so earlier ones do not count."
        advice = f"A resume with run.steps = {history.steps} only evaluates the model as it is, and gives the verdict."
        can_end = history.was_interrupted and history.evaluations and history.evaluations[0]["step"] < history.steps
        evidence = "the run has fewer than two valid evaluations"
        return RunVerdict(RunFinding.UNKNOWN, evidence, note=note, advice=advice if can_end else "")
    scores = [estimate(row, history.measure)[0] or 0.0 for row in history.evaluations]
    is_constant = all(math.isclose(score, scores[0], abs_tol=1e-9) for score in scores)
    all_zero = not scores[0] and history.evaluations[-1].get("reward") == 0
    if is_constant and (history.measure == "reward" or all_zero):
        may_rank = history.judged_in_groups is not False
        return RunVerdict(
            RunFinding.UNKNOWN,
            f"held-out reward was {scores[0]:.3f} at every evaluation, and there are no successes to go by",
            advice=RANKING_REWARDS if may_rank else "`gvm-stream rollouts` shows the responses.",
        )
    return None


def _training_reward(history: JudgedHistory) -> str:
    """Return the mean reward of the first and of the last tenth of the batches."""
    batches = map(history.stats_of, range(history.steps))
    rewards = [stats.reward_mean for stats in batches if stats.groups and math.isfinite(stats.reward_mean)]
    if not rewards:
        return "Its training reward was not measured."
    tenth = max(1, len(rewards) // 10)
    return f"Its training reward was {fmean(rewards[:tenth]):.3f} at first, {fmean(rewards[-tenth:]):.3f} at last."


def _in_words(score: ScoreChange, history: JudgedHistory) -> str:
    first, last = history.evaluations[0]["step"], history.evaluations[-1]["step"]
    start = f"{score.before:.3f} at batch {first}" if first else f"{score.before:.3f}"
    if score.fell:  # the warning keeps its words while further batches follow
        return f"{score.name} fell from {start} to {score.after:.3f} by batch {last} {score.margin_text}"
    end = f"{score.after:.3f}" if last == history.steps else f"{score.after:.3f} at batch {last}"
    return f"{score.name} went from {start} to {end} {score.margin_text}"


def _doubt(history: JudgedHistory) -> str:
    """Return why a change of the held-out score may not be one of the model, or an empty string."""
    if history.reward_failed:
        return "The reward may have stopped working, so this says nothing about the model."
    if is_still(history.batches()):
        return "The policy has hardly moved, so this is chance or a change of the reward; `gvm-stream rollouts` tells."
    return ""


def _greedy_note(sampled: ScoreChange, greedy: ScoreChange | None, history: JudgedHistory, *, misleads: bool) -> str:
    """Return a note if the greedy change tells another story than the sampled one, or else an empty string."""
    if not (greedy and greedy.interval and sampled.interval):
        return ""
    measure = history.measure
    if misleads:
        return (
            f"The greedy {measure} does not decide: responses are judged in groups, and sampled groups score higher "
            "than greedy ones, whose responses are all the same."
        )
    if greedy.rose and sampled.fell:
        return f"The sampled {measure} fell."
    greedy_lags = greedy.interval["high"] < sampled.interval["mean"]
    sharper = greedy_lags and _may_have_sharpened(sampled, greedy, history)
    if sampled.rose and not greedy.rose:
        note = f"Only the sampled {measure} rose by more than its error, and the greedy {measure} did not."
        if sharper:
            note += (
                " That is what sharpening gives: the model samples its likeliest answers more often, but they are not "
                "shown to be better."
            )
        elif not greedy_lags:
            note += " Its interval also allows an equal rise. More held-out prompts (eval.prompts) would tell."
        return note
    if sharper and 0 < greedy.interval["high"] < sampled.interval["low"] / 2:
        return f"Most of the rise is sharpening: the greedy {measure} rose less than half as much as the sampled one."
    return ""


def _may_have_sharpened(sampled: ScoreChange, greedy: ScoreChange, history: JudgedHistory) -> bool:
    """Return False if a figure rules out sharpening, which lowers the entropy and lifts the sampled score towards the
    greedy one."""
    entropy = entropy_trend(stats.entropy for stats in history.batches())
    if entropy and entropy.last > entropy.first:
        return False
    return sampled.before < greedy.before and not _ends_above(sampled, greedy)


def _ends_above(sampled: ScoreChange, greedy: ScoreChange) -> bool:
    """Return whether the last sampled score exceeds the greedy one by more than the error of its own change."""
    assert sampled.interval is not None
    return sampled.after - greedy.after > sampled.interval["mean"] - sampled.interval["low"]


def _better_checkpoint(history: JudgedHistory) -> str:
    """Return where a trained model is that beats the last one; empty if the run's first model is the best."""
    first, *later = history.evaluations

    def rank(row: EvaluationReport) -> tuple[float, float, int]:
        return estimate(row, history.measure)[0] or 0.0, row.get("reward") or 0.0, row["step"]

    best = max(later, key=rank)
    rise = score_change(first, best, history.measure)
    if best is not later[-1] and rise and rise.rose:
        return f"checkpoints/best in the run directory, from batch {best['step']}, with {rise.after:.3f}"
    return f"that of batch {first['step']}, if you have kept its checkpoint" if first["step"] else ""


def _cause(history: JudgedHistory, reward: ScoreChange | None) -> str:
    """Return the likely cause of a fall, with its remedy."""
    batches = list(history.batches())
    if warnings := [stats.lr_warning for stats in batches if stats.lr_warning]:
        return warnings[-1]
    if reward and reward.rose:
        return "the reward rose meanwhile, so it pays for responses that fail; `gvm-stream rollouts` shows them"
    truncated = [stats.cut_share for stats in batches]
    if truncated and fmean(truncated[-WINDOW:]) > fmean(truncated[:WINDOW]) + MORE_TRUNCATED:
        return "more and more responses are truncated; raise sampling.max_tokens if their text is sound"
    peak = max((stats.lr for stats in batches), default=0.0)
    lower = f"learner.lr = {peak / 3:.1g}" if peak else "a lower learner.lr"
    entropy = entropy_trend(stats.entropy for stats in batches)
    if entropy and entropy.collapsed:
        return f"the policy's entropy has collapsed; try {lower}, or learner.entropy_bonus"
    return (
        "the updates are too large for their noise, or the training rewards teach something else than the held-out "
        f"prompts ask for; try {lower}, and read some responses with `gvm-stream rollouts`"
    )
