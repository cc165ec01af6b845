"""Sizes and spaces the evaluations so that they take about a tenth of a run. Costs are in training rollouts."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from gvm_stream.checks.groups import MIN_GROUP
from gvm_stream.config import Config, EvalSection
from gvm_stream.config.verifier import used_kinds
from gvm_stream.runner.setup.draft import Draft
from gvm_stream.runner.setup.workload import Workload
from gvm_stream.wording import Detail

SHARE = 0.1
SIZES = (32, 64, 128, 256, 512, 1024)
"""Choices of `eval.prompts`. They are few, because only runs with the same value can be compared."""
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
    def budget(self) -> float:
        return self.training * SHARE / (1 - SHARE)

    @property
    def total(self) -> float:
        return 2 * self.cost(self.end_samples) + self.points * self.cost(self.curve_samples)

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
    if "eval.prompts" not in draft:
        plan = replace(plan, prompts=_prompts(plan, spaced=spaced))
    draft.decide("eval.prompts", plan.prompts, "at most, of each held-out set; more give a smaller standard error")

    more = replace(plan, samples=SAMPLES)
    free = "eval.samples" not in draft and config.eval.temperature != 0
    no_more_prompts = "eval.prompts" in draft.fixed or plan.prompts >= max(plan.sets)
    quick = (more.cost(SAMPLES) - more.cost(1)) / work.rollouts * work.batch_s <= MAX_DELAY_S
    if free and quick and no_more_prompts and more.total <= plan.budget / (1 if spaced else 2):
        plan = more
        draft.decide("eval.samples", SAMPLES, "of each prompt before and after training, which also gives pass@k")
    else:
        draft.decide("eval.samples", 1, "of each prompt: the smallest standard error for the cost; pass@k takes k")

    if not spaced:
        needed = bool(config.run.target_accuracy) or "eval.curve_samples" in draft
        interval = _interval(plan, config, needed=needed, target=bool(config.run.target_accuracy))
        plan = replace(plan, every_steps=interval)
    reason = (
        "batches; evaluations get up to about a tenth of the run" if plan.points else "batches, if the run is extended"
    )
    draft.decide("eval.every_steps", plan.every_steps, reason)
    _note(draft, plan, counted=bool(sets))


def _compares_responses(config: Config) -> bool:
    verifier, kinds = config.verifier, used_kinds(config.verifier)
    return ("judge" in kinds and verifier.judge.mode == "rank") or ("python" in kinds and verifier.group is True)


def _prompts(plan: EvaluationPlan, *, spaced: bool) -> int:
    """Return the largest size that the run can afford. Unless the interval is given, room is left for a curve: size
    and number of the evaluations both grow with the root of the run's length, from five for 6,400 rollouts."""
    points = 0 if spaced else max(0, 5 * math.sqrt(plan.training / 6400) - 2)

    def fits(size: int) -> bool:
        sized = replace(plan, prompts=size)
        samples = sized.evaluated * (2 * plan.end_samples + points * plan.curve_samples)
        return max(sized.total, samples) <= 1.25 * plan.budget  # sizes double, so a strict limit would fall short

    return max((size for size in SIZES if size < 2 * max(plan.sets) and fits(size)), default=SIZES[0])


def _interval(plan: EvaluationPlan, config: Config, *, needed: bool, target: bool) -> int:
    """Return the interval that spends what the first and the last evaluation leave. It is never 0, since a run keeps
    it when it is extended. If one is `needed`, there is an evaluation during training whatever it costs. A `target`
    may be reached long before the end, so it is tested as often as the tenth allows."""
    steps, each = plan.work.steps, plan.cost(plan.curve_samples)
    points = min(round((plan.budget - 2 * plan.cost(plan.end_samples)) / each), steps if target else MAX_POINTS - 1)
    interval = steps / (points + 1) if points > 0 else steps * max(1, each / plan.budget)
    interval = max(interval, MIN_INTERVAL, MIN_LAGS * config.allocation.max_lag * config.allocation.carry_over)
    every = config.learner.publish_every  # an evaluation between two updates would need one of its own
    interval = every * math.ceil(interval / every)
    return math.ceil(min(interval, steps / 2) if needed else interval)


def _note(draft: Draft, plan: EvaluationPlan, *, counted: bool) -> None:
    steps, share = plan.work.steps, plan.total / (plan.total + plan.training)
    length = f"{'an estimated ' * (steps != draft.given('run.steps'))}{steps:,} batch{'es' * (steps > 1)}"
    during = f"every {plan.every_steps:,} batches" if plan.every_steps > 1 else "after every batch"
    if share > 1.5 * SHARE:
        given = [key for key in ("eval.every_steps", "eval.samples") if key in draft.fixed]
        length += " and".join(f" with {key} = {draft.given(key)}" for key in given)
    cost = (
        f"Evaluations take about {max(1, round(100 * share))} % of a run of {length}: before and after training"
        f"{f', and {during}' * bool(plan.points)}."
    )
    error = f"the standard error of an accuracy is at most {0.5 / math.sqrt(plan.evaluated):.2g}"
    if not counted:
        used = f"{plan.evaluated:,} held-out tasks if there are so many; then {error}"
    elif plan.evaluated < sum(plan.sets):
        used = (
            f"a fixed random sample of {plan.evaluated:,} of the {sum(plan.sets):,} held-out prompts "
            f"(eval.prompts = {max(plan.sets)} takes all); {error}"
        )
    else:
        used = f"all held-out prompts ({plan.evaluated:,}); {error}"
    note = f"{cost} They use {used}."
    draft.notes.append(note if share > 0.5 or plan.evaluated < sum(plan.sets) else Detail(note))
