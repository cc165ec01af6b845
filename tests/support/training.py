"""A tiny model, batches that it has sampled, and the gradient of a trainer."""

from __future__ import annotations

from functools import cache

import msgspec
import numpy as np
import torch
from torch import Tensor
from transformers import LlamaConfig, LlamaForCausalLM

from gvm_stream.allocator.coefficients import rloo
from gvm_stream.config import AllocationSection, Config, DataSection, LearnerSection, ModelSection, SamplingSection
from gvm_stream.learner.trainer import StepResult, Trainer
from gvm_stream.stream.protocol.messages import TrainGroup, TrainRollout
from tests.support.plain import plain_settings

PROMPT = [1, 2, 3]


def make_model() -> LlamaForCausalLM:
    torch.manual_seed(0)
    torch.set_num_threads(1)
    shape = LlamaConfig(
        vocab_size=12,
        hidden_size=16,
        intermediate_size=32,
        num_hidden_layers=2,
        num_attention_heads=2,
        num_key_value_heads=2,
        max_position_embeddings=128,
    )
    model = LlamaForCausalLM(shape)
    model.train(False)
    return model


def make_config(learner: LearnerSection, max_lag: int = 1, temperature: float = 1.0, dtype: str = "float32") -> Config:
    return plain_settings(
        Config,
        model=ModelSection(path="-", dtype=dtype),
        data=DataSection(train="-"),
        allocation=plain_settings(AllocationSection, max_lag=max_lag),
        sampling=SamplingSection(temperature=temperature),
        learner=learner,
    )


def score(model: LlamaForCausalLM, tokens: list[int], temperature: float = 1.0) -> Tensor:
    """Log-probs of a response after PROMPT: one row, no padding, all logits."""
    with torch.no_grad():
        logits = model(input_ids=torch.tensor([PROMPT + tokens])).logits[0, len(PROMPT) - 1 : -1]
    return torch.log_softmax(logits / temperature, -1).gather(1, torch.tensor(tokens)[:, None])[:, 0]


def rollout(
    model: LlamaForCausalLM, work: int, tokens: list[int], reward: float, lag: int = 0, off_by: float = 0.0
) -> TrainRollout:
    logprobs = score(model, tokens).numpy() + np.float32(off_by)
    return TrainRollout(
        rollout_id=work,
        reward=reward,
        tokens=np.array(tokens, "<i4").tobytes(),
        logprobs=logprobs.astype("<f4").tobytes(),
        spans=((0, 0, len(tokens)),),
        truncated=False,
        lag=lag,
        coefficient=0.0,
    )


def group(number: int, *rollouts: TrainRollout) -> TrainGroup:
    """As the allocator makes them of a planned visit."""
    coefficients = rloo(np.array([r.reward for r in rollouts])).tolist()
    return TrainGroup(
        group=number,
        prompt=f"train-{number}",
        prompt_tokens=np.array(PROMPT, "<i4").tobytes(),
        weight=1.0,
        prior=(1.0, 1.0),
        rollouts=tuple(msgspec.structs.replace(r, coefficient=c) for r, c in zip(rollouts, coefficients, strict=True)),
    )


def good_and_bad(model: LlamaForCausalLM, number: int = 0) -> TrainGroup:
    return group(number, rollout(model, 2 * number, [4, 5], 1.0), rollout(model, 2 * number + 1, [6, 7, 8], 0.0))


def train(trainer: Trainer, *groups: TrainGroup) -> StepResult:
    return trainer.train(0, groups, lambda: None)


def bits(trainer: Trainer, model: LlamaForCausalLM) -> list[bytes]:
    state = trainer.state_dict()["optimizer"]
    moments = [value for _, entry in sorted(state.items()) for _, value in sorted(entry.items())]
    return [tensor.detach().numpy().tobytes() for tensor in [*model.parameters(), *moments]]


def first_gradient(trainer: Trainer) -> Tensor:
    """After one step the first moment is (1 - beta1) times the gradient."""
    state = trainer.state_dict()["optimizer"]
    return torch.cat([state[name]["exp_avg"].flatten() for name in sorted(state)]) / (
        1 - plain_settings(LearnerSection).betas[0]
    )


def varied_groups(seed: int, groups: int = 16, **of_rollouts) -> list[TrainGroup]:
    """Pairs of random responses with the log-probs of the untrained model, of which the second is rewarded."""
    random, model = np.random.default_rng(seed), _untrained()

    def one(work: int) -> TrainRollout:
        return rollout(model, work, random.integers(0, 12, 6).tolist(), float(work % 2), **of_rollouts)

    return [group(n, one(2 * n), one(2 * n + 1)) for n in range(groups)]


_untrained = cache(make_model)
