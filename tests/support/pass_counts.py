"""How many passes the learner makes on GPUs, counted with its own planning, against the number that the tokens need.

Groups have 8 rollouts, prompts 100 tokens, and responses log-normal lengths (800 on average, at most 3,072); a pass has
up to 16,384 tokens on each rank, as in examples/qwen2.5-math-7b-16x80gb.toml. One batch of ten is divided into parts,
to measure the variance of its gradient.
"""

from __future__ import annotations

import math

import numpy as np
from msgspec.structs import replace

from gvm_stream.config import AllocationSection, LearnerSection
from gvm_stream.learner.step.batch_plan import BatchPlan
from gvm_stream.learner.step.micro_batches import PassPlanner
from gvm_stream.learner.step.mini_batches import MiniBatch, parts_to_measure
from gvm_stream.sample import Sample, SampleGroup
from tests.support.plain import plain_settings

GROUP, PROMPT, MAX_TOKENS, LIMIT = 8, 100, 3072, 16_384


def batch_of(rollouts: int, seed: int) -> MiniBatch:
    random, ids = np.random.default_rng(seed), np.zeros(MAX_TOKENS, np.int32)
    groups = []
    for number in range(rollouts // GROUP):
        lengths = np.clip(830 * random.lognormal(-0.32, 0.8, GROUP), 1, MAX_TOKENS).astype(int)
        rows = [replace(Sample.of(ids[:PROMPT], ids[:n], np.zeros(n, np.float32)), group_id=number) for n in lengths]
        shadow = random.random() < plain_settings(AllocationSection).shadow_uniform
        prompt = {"prompt_ids": ids[:PROMPT], "solution_ids": ids[:0], "weight": 1.0, "prior": (1, 1)}
        groups.append(SampleGroup(id=number, shadow=shadow, rollouts=tuple(rows), samples=tuple(rows), **prompt))
    return MiniBatch(groups, [row for group in groups for row in group.samples])


def count(rollouts: int, ranks: int) -> dict[str, float]:
    """Return means over ten batches, and the figures of the one that is measured."""
    planner, every = PassPlanner.on("cuda", LIMIT, ranks), plain_settings(LearnerSection).measure_every
    batches = [batch_of(rollouts, seed) for seed in range(every)]
    shares = dict.fromkeys(range(rollouts // GROUP), 1.0)
    parts = parts_to_measure(batches[0], BatchPlan((), {}, (), 0, shares, ()), planner, seed=0)
    made = [[one for part in parts for one in planner.plan(part.rows)]] + [planner.plan(b.rows) for b in batches[1:]]
    tokens = [sum(row.length for row in batch.rows) for batch in batches]
    needed = [math.ceil(total / ranks / LIMIT) for total in tokens]
    largest = sum(max(len(rows) * rows[0].length for rows in one if rows) for passes in made for one in passes)
    return {
        "needed": sum(needed) / every,
        "made": sum(map(len, made)) / every,
        "ratio": sum(map(len, made)) / sum(needed),
        "made_when_measuring": len(made[0]),
        "needed_when_measuring": needed[0],
        "parts": len(parts),
        "computed_over_useful_tokens": ranks * largest / sum(tokens),
    }
