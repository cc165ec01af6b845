"""Batches whose samples share prefixes in every way, and what a trainer makes of them as prefix trees or as rows."""

from __future__ import annotations

import dataclasses
import math
from contextlib import nullcontext
from itertools import count
from typing import NamedTuple
from unittest.mock import patch

import numpy as np
import torch
from msgspec.structs import replace

from gvm_stream.config.file import parse_config
from gvm_stream.estimators.advantages import ADVANTAGES
from gvm_stream.estimators.losses import LOSSES
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.model import load_and_shard
from gvm_stream.learner.step.prefix_tree_costs import TreeCosts
from gvm_stream.learner.trainer import Trainer
from gvm_stream.models.adapters import whole
from gvm_stream.models.tree_attention import BLOCK
from gvm_stream.models.vision.hooks import vision_of
from gvm_stream.stream.protocol.messages import TrainGroup, TrainRollout
from gvm_stream.stream.protocol.payload import CONTEXT, OBSERVED
from gvm_stream.tasks.images.store import IMAGES, ImageStore
from tests.support.effort import effort
from tests.support.vision import picture, png

FREE_ATTENTION = TreeCosts(keys=math.inf, slowdown=1.0, block=0)
"""With these costs, a tiny model takes a tree wherever that has fewer tokens."""
BATCHES = effort(1, 2)
MAX_TOKENS = 24
TEACHER = {"teacher": "Gemma-2"}
METHODS = {
    **{f"advantage {name}": {"advantage": name} for name in ADVANTAGES.classes},
    **{f"loss {name}": {"loss": name} for name in LOSSES.classes},
    **{f"loss {name}": {"loss": name, **TEACHER} for name in ("distill", "distill_top_k", "pg_top_k")},
    **{f"demonstrations {name}": {"demonstrations": name, "advantage": "grpo"} for name in ("hapo", "dypo", "egspo")},
    "reference and entropy": {"kl_coefficient": 0.3, "entropy_bonus": 0.1},
    "adapter and reference": {"lora_rank": 4, "kl_coefficient": 0.3, "gradient_checkpointing": True},
    "norms of rollouts": {"energies": "lm_head"},
    "eager and offloaded": {"attention": "eager", "gradient_checkpointing": True, "offload_activations": True},
    "turns with a teacher": {"loss": "distill", "turns": True, **TEACHER},
    "turns with routers": {"loss": "rspo", "turns": True},
}


def sharing_groups(seed: int, *, turns: bool = False) -> list[TrainGroup]:
    """Two instructions with a common beginning, longer than a sliding window. Tokens come from so few that responses
    begin alike; some are equal, and some the beginning of another. With `turns`, an environment replaces the context by
    one that begins like the prompt."""
    rng, ids = np.random.default_rng(seed), count(1)

    def tokens(least, most, kinds=50):
        return rng.integers(4, 4 + kinds, rng.integers(least, most + 1))

    def rollout(prompt, reward, response):
        spans = ((0, 0, len(response)),)
        if turns:
            again = np.concatenate([prompt[: rng.integers(1, len(prompt))], tokens(1, 3)])
            ends = np.cumsum([len(response), 2, 3, len(again), 4]).tolist()
            response = np.concatenate([response, tokens(5, 5), again, tokens(4, 4)])
            spans = tuple(zip((0, OBSERVED, 0, CONTEXT, 0), [0, *ends], ends, strict=False))
        return TrainRollout(
            rollout_id=next(ids),
            reward=reward,
            tokens=response.astype("<i4").tobytes(),
            logprobs=rng.normal(-4.8, 0.2, len(response)).astype("<f4").tobytes(),
            spans=spans,
            truncated=False,
            lag=0,
            coefficient=rng.normal(),
            answers=tuple(rng.integers(0, 2, 12).astype(float).tolist()),
        )

    start, groups = tokens(1, 12), []
    instructions = [np.concatenate([start, tokens(16, 30)]) for _ in range(2)]
    for number, rewards in enumerate([(1, 0, 0), (0, 0), (1, 1, 0, 0.25), (0, 1), (1, 0, 1)]):
        prompt, first = np.concatenate([instructions[number % 2], tokens(0, 6, 3)]), tokens(2, MAX_TOKENS, 3)
        responses = [first, *([first, first[:-1], tokens(1, 9, 3), tokens(1, 9)][rng.integers(4)] for _ in rewards[1:])]
        groups.append(
            TrainGroup(
                group=number,
                prompt=f"train-{number}",
                prompt_tokens=prompt.astype("<i4").tobytes(),
                weight=1 + number / 4,
                prior=(0.5, 2.0),
                rollouts=tuple(rollout(prompt, float(r), one) for r, one in zip(rewards, responses, strict=True)),
                solution=tokens(3, 6).astype("<i4").tobytes(),
            )
        )
    return groups


def _with_image(group: TrainGroup, model, folder) -> TrainGroup:
    image = ImageStore(folder / IMAGES).add(png(picture(group.group, (64, 32 + 16 * (group.group % 2)))))
    tokens, text = vision_of(model).images.tokens(image).tobytes(), group.prompt_tokens
    return replace(group, prompt_tokens=text[:40] + tokens + text[40:])


class Change(NamedTuple):
    weights: torch.Tensor
    figures: torch.Tensor
    """What was reported, with the gradient norm of each rollout if it was measured."""
    tokens: int
    """Those that the policy has computed for gradients, without the passes that measure an update."""
    shared: int
    """Those that it says it has not computed again."""


def weight_change(
    folder,
    *,
    trees,
    seed=0,
    block=16,
    turns=False,
    ranks=None,
    dtype="float32",
    images=(),
    methods=(),
    batches=BATCHES,
    **learner,
) -> Change:
    """Train by plain gradient descent. `block` is the number of queries in a block of attention. The
    groups with the numbers `images` have one."""
    ranks = ranks or Ranks()
    if learner.keys() & {"kl_coefficient", "lora_rank"} or learner.get("advantage") == "poise":
        batches = 2  # in the first, the reference is the policy, half an adapter is zero, and the critic knows nothing
    keys = {"optimizer": "torch.optim:SGD", "lr": 0.003, "max_grad_norm": 1e6, "max_logprob_mismatch": 100}
    raw = {
        "model": {"path": str(folder), "dtype": dtype},
        "data": {"train": "-", "solution_column": "solution", "images": bool(images)},
        "run": {"dir": str(folder), "methods": list(methods), "recipe": ""},
        "sampling": {"max_tokens": MAX_TOKENS},
        "allocation": {"coefficient": "raft" if learner.get("advantage") == "raft" else "rloo"},
        "learner": keys | {"measure_every": 0, "micro_batch_tokens": 128} | learner,
    }
    config, figures, computed, shared = parse_config(raw, "test"), [], [], 0
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = load_and_shard(str(folder), config, ranks)
    model.get_input_embeddings().register_forward_pre_hook(
        lambda _, inputs: computed.append(inputs[0].numel() * torch.is_grad_enabled())
    )

    def weights():
        return torch.cat([whole(one.detach()).flatten().double() for one in model.parameters() if one.requires_grad])

    before = weights()
    with (
        nullcontext() if trees else patch("gvm_stream.learner.step.forward_backward.why_rows", return_value="asked for")
    ):
        trainer = Trainer(config, model, ranks)
    if (planner := trainer._gradient.planner).trees:
        trainer._gradient.planner = dataclasses.replace(planner, trees=FREE_ATTENTION)
    with patch.dict(BLOCK, cpu=block), patch("gvm_stream.learner.step.mini_batches.BY_PREFIX", 0):
        for step in range(batches):
            groups = sharing_groups(2 * seed + step, turns=turns)
            groups = [_with_image(group, model, folder) if group.group in images else group for group in groups]
            result = trainer.train(step, groups, lambda: None)
            stats, norms = result.stats, [norm for _, norm in sorted(result.energies.items())]
            figures += [stats.loss, stats.grad_norm, stats.mismatch, stats.entropy, stats.kl, *norms]
            shared += result.shared_tokens
    return Change(weights() - before, torch.tensor(figures), sum(computed), shared)


def assert_same(found: torch.Tensor, expected: torch.Tensor, tolerance: float = 3e-4) -> None:
    assert expected.norm() > 0
    assert (found - expected).norm() <= tolerance * expected.norm()
