"""Division of a batch into mini-batches, which get one optimiser step each, and of a mini-batch into parts."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from gvm_stream.learner.step.batch_plan import BatchPlan
from gvm_stream.learner.step.forward_backward import Part
from gvm_stream.learner.step.micro_batches import PassPlanner
from gvm_stream.learner.variance.gradient_noise import PARTS, random_parts
from gvm_stream.models.packing import PASS
from gvm_stream.models.prefix_tree import sorted_by_prefix
from gvm_stream.sample import Sample, SampleGroup

MEASURING = 0.1
MIN_PARTS = 4
BY_PREFIX = 0.8
"""Share of the cost of random mini-batches below which groups are dealt by their prefixes."""
MIN_STEPS, MAX_REPEATED = 2, 0.1
"""Number of mini-batches that are never merged, and the share of a batch's tokens that further ones may repeat."""


@dataclass(frozen=True, eq=False)
class MiniBatch:
    """Some groups or parts of them, weighted so that the mean gradient of all mini-batches is the batch's."""

    groups: list[SampleGroup]
    rows: list[Sample]


def affordable_steps(rows: Sequence[Sample], max_count: int) -> int:
    """Return the number of mini-batches for these rows. The weights change between them, so each computes the prefix
    that all prompts share again."""
    if len({row.group_id for row in rows}) < 2:
        return max_count
    shared = sorted_by_prefix([row.token_ids for row in rows])[1][1:]
    tokens, prefix = sum(row.length for row in rows) - sum(shared), min(shared)
    return min(max_count, MIN_STEPS + int(MAX_REPEATED * tokens / prefix)) if prefix else max_count


def deal(
    groups: Sequence[SampleGroup], plan: BatchPlan, max_count: int, seed: int, planner: PassPlanner | None = None
) -> list[MiniBatch]:
    """Return up to `max_count` mini-batches, drawn at random. Each has about the same number of groups to train on, and
    of groups without signal. There are fewer mini-batches if there are fewer groups to train on, and none for a batch
    without rows. Given a planner of prefix trees, prompts with a common prefix stay together if that saves much."""
    kept = [group for group in groups if group.id in plan.shares]
    trained = {row.group_id for row in plan.rows}
    count = min(max_count, len(trained))
    if count > 1:
        random.Random(seed).shuffle(kept)
        kept.sort(key=lambda group: group.id not in trained)
    dealt = [kept[k::count] for k in range(count)]
    if planner and planner.trees and 1 < count < len(trained):
        dealt = _by_prefix(dealt, trained, seed) or dealt
    mini_batches = []
    for members in dealt:
        chosen = {group.id for group in members}
        rows = [row for row in plan.rows if row.group_id in chosen]
        if count > 1:
            rows = [replace(row, loss_weight=count * row.loss_weight) for row in rows]
        mini_batches.append(MiniBatch(members, rows))
    return mini_batches


def deal_rollouts(groups: Sequence[SampleGroup], plan: BatchPlan, max_count: int, seed: int) -> list[MiniBatch]:
    """Return up to `max_count` mini-batches with about the same number of samples, drawn at random from all groups."""
    samples = list(dict.fromkeys((row.group_id, row.rollout_id) for row in plan.rows))
    random.Random(seed).shuffle(samples)
    count, mini_batches = min(max_count, len(samples)), []
    for chosen in (set(samples[k::count]) for k in range(count)):
        rows = [row for row in plan.rows if (row.group_id, row.rollout_id) in chosen]
        members = {row.group_id for row in rows}
        rows = [replace(row, loss_weight=count * row.loss_weight) for row in rows]
        mini_batches.append(MiniBatch([group for group in groups if group.id in members], rows))
    return mini_batches


def _by_prefix(dealt: list[list[SampleGroup]], trained: set[int], seed: int) -> list[list[SampleGroup]]:
    """Return mini-batches of the same sizes, in random order, whose trained groups are neighbours in the prefix tree.
    Return none unless they save enough to make up for steps on prompts that are alike."""
    groups = [group for members in dealt for group in members if group.id in trained]
    neighbours = (groups[number] for number in sorted_by_prefix([group.prompt_ids for group in groups])[0])
    together = [[next(neighbours) if group.id in trained else group for group in members] for members in dealt]
    random.Random(seed).shuffle(together)

    def tokens(mini_batches: list[list[SampleGroup]]) -> int:
        prompts = [[group.prompt_ids for group in members if group.id in trained] for members in mini_batches]
        responses = sum(sample.response_ids.size for group in groups for sample in group.samples)
        return responses + sum(sum(map(len, some)) - sum(sorted_by_prefix(some)[1]) for some in prompts)

    return together if tokens(together) < BY_PREFIX * tokens(dealt) else []


def parts_to_measure(mini_batch: MiniBatch, plan: BatchPlan, planner: PassPlanner, seed: int) -> list[Part]:
    """Return the mini-batch in as many parts as add at most `MEASURING` to its cost, but in at least `MIN_PARTS`. No
    pass has rows of two parts, so many parts repeat their prefixes, and on GPUs make passes that are half empty."""
    if planner.pass_cost == PASS and not planner.shares(mini_batch.rows):  # a pass costs little more than its tokens
        return parts_of(mini_batch, plan, divided=True, seed=seed)
    limit = (1 + MEASURING) * planner.cost(mini_batch.rows)
    choices = [parts_of(mini_batch, plan, divided=True, seed=seed, wanted=n) for n in range(PARTS, MIN_PARTS - 1, -1)]
    costs = [sum(planner.cost(part.rows) for part in parts) for parts in choices]
    return next(parts for parts, cost in zip(choices, costs, strict=True) if cost <= max(limit, min(costs)))


def parts_of(mini_batch: MiniBatch, plan: BatchPlan, *, divided: bool, seed: int, wanted: int = 0) -> list[Part]:
    """Return the mini-batch as one part, or divided at random into many parts of whole groups (`random_parts`)."""
    groups = mini_batch.groups
    dealt = random_parts([group.shadow for group in groups], seed, wanted) if divided else [list(range(len(groups)))]
    total = sum(plan.shares[group.id] for group in groups)
    parts = []
    for members in dealt:
        part = {groups[i].id: groups[i] for i in members}
        parts.append(
            Part(
                rows=[row for row in mini_batch.rows if row.group_id in part],
                share=sum(plan.shares[group] for group in part) / total,
                tokens=sum(r.response_ids.size for g in part.values() for r in g.rollouts),
                shadow=any(g.shadow for g in part.values()),
            )
        )
    return parts
