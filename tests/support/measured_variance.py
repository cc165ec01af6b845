"""The learner's measurement of a whole batch, and the same from plain autograd."""

from __future__ import annotations

import math
from unittest.mock import patch

import numpy as np
import torch
from msgspec.structs import replace

from gvm_stream.config import AllocationSection, LearnerSection
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.distributed.sharding import shard
from gvm_stream.learner.lora import add_adapter
from gvm_stream.learner.trainer import Trainer
from gvm_stream.learner.variance.measured_variance import TimeBudget
from tests.support.plain import plain_settings
from tests.support.training import PROMPT, make_config, make_model, train, varied_groups


def without_time_limit():
    return patch.object(TimeBudget, "tokens", lambda *_: math.inf)


def _model(lora_rank: int):
    model = make_model()
    if lora_rank:
        add_adapter(model, plain_settings(LearnerSection, lora_rank=lora_rank), None)
    return model


def measured_pairs(ranks: Ranks, dtype: str, lora_rank: int) -> tuple[float, float]:
    """Return the measured variances of four pairs, and of equal groups of two."""
    model, config = _model(lora_rank), make_config(plain_settings(LearnerSection, lora_rank=lora_rank), dtype=dtype)
    config = replace(config, allocation=plain_settings(AllocationSection, variance_target=0.5, rollouts_per_prompt=2))
    trainer = Trainer(config, shard(model, ranks, "cpu", dtype) if ranks.size > 1 else model, ranks)
    with without_time_limit():
        found = train(trainer, *varied_groups(0, 4)).stats.variance
    assert found.groups == 4
    return found.sampling, found.uniform


def exact_pairs(lora_rank: int) -> tuple[float, float]:
    """A pair with the rewards 0 and 1 has the gradient (g - g') / 2, and -g.g' / 2 estimates its squared mean."""
    model, squares, products = _model(lora_rank), 0.0, 0.0
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]

    def score(tokens):
        logits = model(input_ids=torch.tensor([PROMPT + tokens])).logits[0, len(PROMPT) - 1 : -1]
        logprob = -torch.nn.functional.cross_entropy(logits, torch.tensor(tokens), reduction="sum")
        return torch.cat([part.flatten() for part in torch.autograd.grad(logprob, trained)])

    for group in varied_groups(0, 4):
        first, second = (score(np.frombuffer(one.tokens, "<i4").tolist()) for one in group.rollouts)
        squares += float((first - second).square().sum()) / 4
        products += float(first @ second) / 2
    return squares + products, squares + products
