"""Sizes and spaces the evaluations. The first and the last tell whether the run has learned, so they get their prompts
before a curve gets any. Costs are in training rollouts."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from gvm_stream.config import Config, EvalSection
from gvm_stream.config.verifier import used_kinds
from gvm_stream.config.wording import Detail
from gvm_stream.methods.whole_groups import MIN_GROUP
from gvm_stream.runner.setup.draft import Draft
from gvm_stream.runner.setup.workload import Workload
from gvm_stream.stream.report.heldout_scores import Z95

SHARE, CURVE_SHARE = 0.25, 0.1
"""Greatest share of a run for all evaluations, and for those between the first and the last."""
CHANGED = 0.25
"""Assumed share of the held-out prompts whose verdict changes in a run. It sets the margin of the change."""
SIZES = (32, 64, 128, 256, 512, 1024)
"""Choices of `eval.prompts`. They are few, because only runs with the same value can be compared. The largest gives
a margin of about 0.03."""
SAMPLES = EvalSection().samples
"""The only choice of `eval.samples` besides 1, since `--eval.temperature=0` is refused with any other."""
MIN_INTERVAL = 5
"""Fewest batches between evaluations. However small one is, engines keep its weights until its longest response."""
MIN_LAGS = 2
"""The same in multiples of the lag, if responses are so long that groups are carried over."""
MAX_DELAY_S = 120.0
"""Longest time for which further samples of the first evaluation may delay training."""
MAX_POINTS = 50
"""Number of evaluations that is enough for a curve."""


@dataclass(frozen=True)
class EvaluationPlan:
    work: Workload
    sets: Sequence[int]
    """Number of prompts in each held-out set."""
    prompts: int
    samples: int
    curve_samples: int
    every_steps: int
    greedy: bool = False
    compared: bool = False
    """Whether the reward compares responses, so that the greedy ones form groups, too."""

    @property
    def end_samples(self) -> int:
        """Number of responses to each prompt in the first evaluation, and in the last."""
        return self.samples + self.greedy * (self.samples if self.compared else 1)

    @property
    def evaluated(self) -> int:
        return sum(min(self.prompts, size) for size in self.sets)

    @property
    def points(self) -> int:
        """Number of evaluations between the first and the last."""
        return (self.work.steps - 1) // self.every_steps if self.every_steps else 0

    @property
    def training(self) -> float:
        return self.work.steps * self.work.rollouts

    @property
    def margin(self) -> float:
        """Expected half-width of the 95 % interval of the change in accuracy."""
        return min(1, Z95 * math.sqrt(CHANGED / self.evaluated))

    @property
    def total(self) -> float:
        return 2 * self.cost(self.end_samples) + self.points * self.cost(self.curve_samples)

    def budget(self, share: float) -> float:
        return self.training * share / (1 - share)

    def cost(self, samples: int) -> float:
        """Return the cost of one evaluation."""
        return self.evaluated * (self.work.prompt_cost + samples - 1)


def decide_evaluation(draft: Draft, work: Workload, sets: Sequence[int]) -> None:
    """Decide those of `eval.prompts`, `eval.samples` and `eval.every_steps` that are not given, and note what they
    come to. `sets` has the number of prompts in each held-out set, or nothing if an environment will make them."""
    config, spaced = draft.config(), "eval.every_steps" in draft
    if not config.evaluates:
        return
    least = MIN_GROUP if _compares_responses(config) else 1
    plan = EvaluationPlan(
        work,
        sets or [max(SIZES[-1], config.eval.prompts)],
        config.eval.prompts,
        max(least, config.eval_samples() if "eval.samples" in draft else 1),
        max(least, config.eval_samples(curve=True)),
        config.eval.every_steps if spaced else 0,
        config.evaluates_greedily_too,
        least > 1,
    )
    wanted = plan.prompts if "eval.prompts" in draft else _wanted(plan)
    if "eval.prompts" not in draft:
        plan = replace(plan, prompts=_affordable(plan, wanted))
        draft.decide("eval.fit_to_time", True, "fewer prompts if the measured time does not fit into run.max_seconds")
    draft.decide("eval.prompts", plan.prompts, "at most, of each held-out set; more give a smaller margin")

    more = replace(plan, samples=SAMPLES)
    free = "eval.samples" not in draft and config.eval.temperature != 0
    no_more_prompts = "eval.prompts" in draft.fixed or plan.prompts >= max(plan.sets)
    quick = (more.cost(SAMPLES) - more.cost(1)) / work.rollouts * work.batch_s <= MAX_DELAY_S
    if free and quick and no_more_prompts and more.total <= plan.budget(CURVE_SHARE) / (1 if spaced else 2):
        plan = more
        draft.decide("eval.samples", SAMPLES, "of each prompt before and after training, which also gives pass@k")
    else:
        draft.decide("eval.samples", 1, "of each prompt: the smallest standard error for the cost; pass@k takes k")

    if not spaced:
        needed = bool(config.run.target_accuracy) or "eval.curve_samples" in draft
        left = plan.budget(SHARE) - plan.total if plan.prompts == wanted else 0
        plan = replace(plan, every_steps=_interval(plan, config, math.inf if needed else left, needed=needed))
    reason = "batches; the curve gets up to a tenth of the run" if plan.points else "batches, if the run is extended"
    draft.decide("eval.every_steps", plan.every_steps, reason)
    _note(draft, plan, counted=bool(sets))


def _compares_responses(config: Config) -> bool:
    verifier, kinds = config.verifier, used_kinds(config.verifier)
    return ("judge" in kinds and verifier.judge.mode == "rank") or ("python" in kinds and verifier.group is True)


def _wanted(plan: EvaluationPlan) -> int:
    """Return the smallest size that takes all held-out prompts, or enough of them for the smallest margin."""
    return next(size for size in SIZES if replace(plan, prompts=size).evaluated >= min(sum(plan.sets), SIZES[-1]))


def _affordable(plan: EvaluationPlan, wanted: int) -> int:
    """Return the largest size up to `wanted` that fits. Only responses count, so that all recipes get the same size."""
    samples = 2 * plan.end_samples + plan.points * plan.curve_samples
    most = 1.25 * plan.budget(SHARE) / samples  # sizes double, so a strict limit would fall short
    return max((n for n in SIZES if n <= wanted and replace(plan, prompts=n).evaluated <= most), default=SIZES[0])


def _interval(plan: EvaluationPlan, config: Config, left: float, *, needed: bool) -> int:
    """Return the interval that spends what is `left`, up to the curve's share. It is never 0, since a run keeps it when
    it is extended. If one is `needed`, there is an evaluation during training whatever it costs. A target may be
    reached long before the end, so it is tested as often as the share allows."""
    steps, each, budget = plan.work.steps, plan.cost(plan.curve_samples), plan.budget(CURVE_SHARE)
    points = min(round(min(left, budget) / each), steps if config.run.target_accuracy else MAX_POINTS - 1)
    interval = steps / (points + 1) if points > 0 else steps * max(1, each / budget)
    interval = max(interval, MIN_INTERVAL, MIN_LAGS * config.allocation.max_lag * config.allocation.carry_over)
    every = config.learner.publish_every  # an evaluation between two updates would need one of its own
    interval = every * math.ceil(interval / every)
    return math.ceil(min(interval, steps / 2) if needed else interval)


def _note(draft: Draft, plan: EvaluationPlan, *, counted: bool) -> None:
    steps, share = plan.work.steps, plan.total / (plan.total + plan.training)
    length = f"{steps:,} batches" if steps > 1 else f"{steps} batch"
    if steps != draft.given("run.steps"):
        length = f"an estimated {length}"
    during = f"every {plan.every_steps:,} batches" if plan.every_steps > 1 else "after every batch"
    if share > 1.25 * SHARE:
        given = [key for key in ("eval.every_steps", "eval.samples") if key in draft.fixed]
        length += " and".join(f" with {key} = {draft.given(key)}" for key in given)
    when = f"before and after training, and {during}" if plan.points else "before and after training"
    cost = f"Evaluations take about {max(1, round(100 * share))} % of a run of {length}: {when}."
    used = f"all held-out prompts ({plan.evaluated:,})"
    if not counted:
        used = f"{plan.evaluated:,} held-out tasks if there are so many"
    elif plan.evaluated < sum(plan.sets):
        used = f"a fixed random sample of {plan.evaluated:,} of the {sum(plan.sets):,} held-out prompts"
    note = f"{cost} They use {used}. Expect a margin of about ± {plan.margin:.2f} on the change in accuracy"
    if (wanted := replace(plan, prompts=_wanted(plan))).evaluated > plan.evaluated:
        draft.notes.append(f"{note}; eval.prompts = {wanted.prompts} gives ± {wanted.margin:.2f}.")
    else:
        draft.notes.append(f"{note}." if share > 0.5 else Detail(f"{note}."))
