"""Samples, and what the learner's methods get without a trainer around them."""

from __future__ import annotations

import numpy as np
import torch
from msgspec.structs import replace

from gvm_stream.config import Config
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.loss import TrainingObjective
from gvm_stream.learner.model import load_and_shard
from gvm_stream.learner.step.forward_backward import ForwardBackward
from gvm_stream.methods import load_methods
from gvm_stream.sample import Sample


def sample(tokens, prompt_length: int, rollout_id: int = 0, logprob: float = 0.0) -> Sample:
    """The first `prompt_length` of the tokens are the prompt."""
    prompt, response = np.split(np.array(tokens, np.int32), [prompt_length])
    plain = Sample.of(prompt, response, np.full(response.size, logprob, np.float32))
    return replace(plain, rollout_id=rollout_id, index=rollout_id, advantage=1.0, loss_weight=1.0)


def token_ids(sample: Sample):
    return np.concatenate([sample.prompt_ids, sample.response_ids])


def learner_of(config: Config, model=None):
    """Return the learner's passes and its one method, set up."""
    methods = load_methods(config, "all")
    model = model or load_and_shard(config.model.source, config, Ranks())
    (method,) = methods.learner
    return ForwardBackward(TrainingObjective.of(methods), methods, model, Ranks()), method


def teacher_of(config: Config):
    return learner_of(config)[1].teacher


def exact_grad_sq_norms(logprobs, parameters):
    """By a backward pass for each of the summed log-probs [R]."""
    gradients = (torch.autograd.grad(total, parameters, retain_graph=True) for total in logprobs)
    return torch.stack([torch.stack([g.float().square().sum() for g in parts]).sum() for parts in gradients])
