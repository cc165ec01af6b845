"""What has kept a run from learning, judged from its report. The summary and the report's first screen show this list.

Each cause says what was seen, and then what to do. A sign that sound runs have too counts only if the model has not
improved, and one that follows from another cause is left out: a model whose responses are cut off solves few prompts.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from statistics import fmean, median
from typing import NamedTuple

from gvm_stream.broker.history.verdict import RunFinding, RunVerdict
from gvm_stream.common.reward_signal import deciding_parts
from gvm_stream.config.verifier import VerifierSection, functions_of
from gvm_stream.runner.display.warnings import error_warnings, other_warnings, rate_warning
from gvm_stream.stream.report.diagnosis import MIN_RESPONSES, SEVERAL, STILL_RATES, lost_rewards
from gvm_stream.stream.report.heldout_scores import measure_of, score_change, valid_evaluations
from gvm_stream.stream.report.migrate import success_guessed
from gvm_stream.stream.report.schema import DiagnosisKind, RunReport

MANY_ERRORS = 0.1
"""Share of the responses from which errors of the reward distort what is learned."""
MUCH_TRUNCATED = 1 / 3
RARE = 0.05
"""Share of successes, or of failures, up to which they count as rare."""
FEW_SOLVED_GROUPS = 0.25
DEAD_MEAN, DEAD_SHARE = 0.05, 0.2
"""Mean of a reward's part below which it is hardly earned, and its share of the largest mean of another part."""
PENALTY = re.compile(r"penal|punish|overlong|repetition", re.IGNORECASE)
"""Names of the parts that are meant to be 0."""
TOO_SLOW = 10.0
"""Factor by which a given learning rate must be below the one that would be measured."""
NOISY_PROMPTS = 5
"""Number of prompts with a response whose reward has changed, from which that is no accident."""
MANY_REPEATED, MIN_REPEATED = 0.1, 5
"""Share and number of the rows with a repeated other answer that a model's own habits seldom explain."""
FEW_BATCHES = 30
WIDE_MARGIN = 0.05
"""Half-width of the interval of a change in accuracy from which the evaluation is called too small."""
LEARNED = (RunFinding.IMPROVED, RunFinding.ONLY_GREEDY, RunFinding.ONLY_SAMPLED)
ROLLOUTS = "`gvm-stream rollouts`"

MORE_ROOM, LOWER_RATE = "Give the responses room to end", "Lower the learning rate"
EASIER, HARDER = "Check the reward, or take easier prompts", "Check the reward, or take harder prompts"
DIAGNOSED: dict[DiagnosisKind | None, tuple[str, str]] = {
    "copies": ("copies", "Give each engine its own seed"),
    "diverged": ("rate too high", LOWER_RATE),
    "diverged_truncated": ("rate too high", LOWER_RATE),
    "reward_failed": ("reward failed", "Mend the reward"),
    "constant_reward": ("constant reward", "Mend the reward"),
    "truncated": ("truncated", MORE_ROOM),
    "none_accepted": ("too hard", EASIER),
    "all_accepted": ("already solved", HARDER),
    None: ("reward settings", "Change the settings of the reward"),
}
"""Labels and headlines for what the allocator has diagnosed during the run."""


class Cause(NamedTuple):
    label: str
    text: str
    """What was seen and what to do, as a sentence without its capital and its full stop."""
    remedy: str = ""
    """The headline of the report's advice; empty for a mere warning."""
    is_fault: bool = True


def causes(report: RunReport, verdict: RunVerdict) -> list[Cause]:
    """Return the causes and then the warnings, without those that the verdict or the run's `reason` quotes."""
    signs, errors = Signs(report, learned=verdict.finding in LEARNED), [*error_warnings(report)]
    failed = sum(report.get("without_verdict", {}).values()) + sum(report.get("reward_errors", {}).values())
    found: list[Cause] = []
    if failed > MANY_ERRORS * report["rollouts"]:
        found, errors = [Cause(label, text, "Mend the errors") for label, text in errors], []
    found += signs.diagnosed(unless_unsolved=bool(found))
    if warning := rate_warning(report):
        found.append(Cause("rate too high", warning, LOWER_RATE))
    if report.get("diagnosis_kind") is None:
        found += [*signs.truncated(), *signs.dead_parts()]
        if not (found or signs.learned):
            found += signs.difficulty()
    if not signs.learned:
        found += [*signs.low_rate(), *signs.noise()]
    found = found or [*signs.repeated_answers()]
    found += (Cause(label, text) for label, text in (*errors, *other_warnings(report, verdict)))
    if verdict.finding is RunFinding.UNCHANGED and not any(cause.remedy for cause in found):
        found.append(_too_little(report))
    return [cause for cause in found if cause.text not in report["reason"] and cause.text not in verdict.advice]


class Signs:
    """The figures of the batches with the present reward. Each method yields the causes that they show."""

    def __init__(self, report: RunReport, *, learned: bool) -> None:
        self._report, self.learned = report, learned
        self._config, self._verifier = report["config"], report["config"].get("verifier", {})
        self._batches = [
            row for row in report["history"]["steps"][report.get("reward_since", 0) :] if row["stats"]["groups"]
        ]
        self._last = self._batches[-max(SEVERAL, len(self._batches) // 4) :]
        self._groups = sum(row["stats"]["groups"] for row in self._last)
        bins = report["allocation"].get("by_acceptance", [])
        self._accepted, self._scored = (int(sum(row[key] for row in bins)) for key in ("accepted", "rollouts"))

    @property
    def _seldom_succeeds(self) -> bool:
        unsolved = sum(row["stats"].get("unsolved_groups", 0) for row in self._last)
        return self._accepted <= RARE * self._scored and unsolved >= (1 - FEW_SOLVED_GROUPS) * self._groups

    def diagnosed(self, *, unless_unsolved: bool) -> Iterator[Cause]:
        kind, text = self._report.get("diagnosis_kind"), self._report.get("diagnosis")
        if text and not (unless_unsolved and kind == "none_accepted"):
            label, remedy = DIAGNOSED.get(kind, ("warning", ""))
            yield Cause(label, text, remedy)

    def truncated(self) -> Iterator[Cause]:
        if self._scored < MIN_RESPONSES or not self._last:
            return
        share = fmean(row["stats"].get("cut_share") or 0.0 for row in self._last)
        mode = self._verifier.get("overlong", {}).get("mode", "wrong")
        never_ends = self._config["data"].get("format") == "raw"  # such a model goes on after its answer
        is_harmless = mode == "score" and (self.learned or (never_ends and not self._seldom_succeeds))
        if share >= MUCH_TRUNCATED and not is_harmless:
            limit = self._config["sampling"]["max_tokens"]
            yield Cause(
                "truncated",
                f"{share:.0%} of the last responses are cut off at sampling.max_tokens = {limit}: raise it, or ask for "
                f"shorter answers in the prompt{lost_rewards(mode)}",
                MORE_ROOM,
            )

    def dead_parts(self) -> Iterator[Cause]:
        """Only the means of the parts are recorded. One that never changes has given all responses the same."""
        series: dict[str, list[float]] = {}
        for row in self._last:
            for name, mean in row.get("parts", {}).items():
                series.setdefault(name, []).append(mean)
        if self._scored < MIN_RESPONSES or not series:
            return
        summed = VerifierSection(**{key: self._verifier.get(key, {}) for key in ("functions", "weights")})
        functions = {name: weight for name, (_, weight) in functions_of(summed).items()}
        weights = {str(name): weight for name, weight in summed.weights.items()} | functions
        deciding = [self._verifier["success"]] if self._verifier.get("success") else deciding_parts(series, weights)
        for name in dict.fromkeys([*deciding, *weights]):
            if weights.get(name, 1) <= 0 or PENALTY.search(name):
                continue
            others = max((abs(fmean(means)) for other, means in series.items() if other != name), default=0.0)
            means = series.get(name, [])
            if not means and name in functions and not self.learned:
                seen = "has given no response a value"
            elif means and min(means) >= 0 and fmean(means) < min(DEAD_MEAN, DEAD_SHARE * others):
                seen = f"is hardly ever earned, with a mean of {fmean(means):.3f}"
            elif name in deciding and others and self._is_constant(name) and not self.learned:
                seen = f"was {means[0]:g} in every batch"
            else:
                continue
            yield Cause(
                "dead reward part",
                f"{name} {seen}, so training follows the other parts: see with {ROLLOUTS} whether good responses get "
                "it, and mend the part or the prompt",
                f"Find out why {name} teaches nothing",
            )

    def _is_constant(self, part: str) -> bool:
        means = [row.get("parts", {}).get(part, math.nan) for row in self._batches]
        return len(means) >= SEVERAL and all(math.isclose(mean, means[0]) for mean in means)

    def difficulty(self) -> Iterator[Cause]:
        """Selection prefers prompts with mixed outcomes, so the first evaluation also tells whether all are solved."""
        if self._scored < MIN_RESPONSES or success_guessed(self._report):
            return
        seen = f"{self._accepted:,} of {self._scored:,} training responses were a success"
        first = next((row["accuracy"] or 0.0 for row in valid_evaluations(self._report)), 0.0)
        harder = f"take harder prompts, unless {ROLLOUTS} shows that wrong answers pass"
        if self._seldom_succeeds:
            advice = f"take easier prompts or a stronger model, unless {ROLLOUTS} shows that right answers fail"
            yield Cause("too hard", f"only {seen}: {advice}", EASIER)
        elif self._accepted >= (1 - RARE) * self._scored:
            yield Cause("already solved", f"{seen}, so little is left to learn: {harder}", HARDER)
        elif first >= 1 - RARE:
            text = f"held-out accuracy was {first:.3f} from the start, so it can hardly rise: {harder}"
            yield Cause("already solved", text, HARDER)

    def low_rate(self) -> Iterator[Cause]:
        """The KL of an update grows with the square of the rate."""
        rate = self._config.get("learner", {}).get("lr", "auto")
        trained = [row["stats"] for row in self._batches if row["trained"] and row["stats"].get("lr")]
        if rate == "auto" or not trained:
            return
        shares = [
            kl / target
            for stats in trained
            if (kl := stats.get("update_kl")) is not None and (target := stats.get("update_kl_target"))
        ]
        if median(shares) < TOO_SLOW**-2 if shares else sum(stats["lr"] for stats in trained) < STILL_RATES:
            yield Cause(
                "rate too low",
                f'with learner.lr = {rate:g}, updates hardly move the policy: set learner.lr = "auto", which measures '
                f"the rate, or take {TOO_SLOW:g} times as much or more",
                "Raise the learning rate",
            )

    def noise(self) -> Iterator[Cause]:
        changes = [number for prompt in self._report["flaky_prompts"] if (number := prompt.get("disagreements"))]
        rounds = "reward_model" in (self._verifier.get("kind"), *self._verifier.get("weights", {}))
        if len(changes) >= NOISY_PROMPTS and not rounds:  # the score of a model depends on its batch, by rounding
            yield Cause(
                "noisy reward",
                f"the same response got another reward than before {sum(changes):,} times, in {len(changes):,} "
                "prompts: remove what is random in the reward, such as the temperature of a judge, or a time limit",
                "Make the reward repeatable",
            )

    def repeated_answers(self) -> Iterator[Cause]:
        rows, judged = self._report.get("repeated_answers", (0, 0))
        if rows >= max(MIN_REPEATED, MANY_REPEATED * judged):
            yield Cause(
                "other answers",
                f"in {rows:,} of {judged:,} rows, the model keeps giving one answer that is not the gold answer: solve "
                "some of them yourself (`gvm-stream prompts`); if the model is right, mend the gold answers or the "
                "verifier",
                "Check the gold answers",
            )


def _too_little(report: RunReport) -> Cause:
    """Return what would give a result to a run without a fault."""
    longer = "a resume with more run.steps continues the run"
    if report["steps"] < FEW_BATCHES:
        text = f"the run has had {report['steps']}, which seldom changes a model measurably; {longer}"
        return Cause("too few batches", text, "Train for longer", is_fault=False)
    evaluations, measure = valid_evaluations(report), measure_of(report)
    change = score_change(evaluations[0], evaluations[-1], measure, greedy=True)
    change = change or score_change(evaluations[0], evaluations[-1], measure)
    margin = (change.interval["high"] - change.interval["low"]) / 2 if change and change.interval else 0.0
    if measure == "accuracy" and margin > WIDE_MARGIN:
        has_more = any(entry["reason"] == "not_evaluated" for entry in report.get("left_out", ()))
        more = "raise eval.prompts" if has_more else "hold out more prompts"
        text = f"a change of less than {margin:.2f} cannot be told from chance: {more}"
        return Cause("small evaluation", text, "Evaluate on more prompts", is_fault=False)
    text = f"the run's figures show none; {longer}, and {ROLLOUTS} shows whether better responses get more reward"
    return Cause("cause", text, "Train for longer, or read the responses", is_fault=False)
