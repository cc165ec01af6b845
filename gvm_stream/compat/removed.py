"""Released properties and functions that the package no longer uses."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

    from torch import Tensor

    from gvm_stream.config import Config, LearnerSection
    from gvm_stream.methods import Methods


def _methods(config: Config) -> Methods:
    from gvm_stream.methods import load_methods

    return load_methods(config, "none")


most_cost = property(lambda config: _methods(config).max_cost)
extra_answers = property(lambda config: _methods(config).advantage.extra_answers(config.sampling.max_tokens))


def learning_rate(learner: LearnerSection, step: int, steps: int) -> float:
    from gvm_stream.learner.optimizers.lr_schedule import rate_scale

    return learner.lr * rate_scale(learner, step, steps)


def parameter_energies(logprobs: Tensor, parameters: Sequence[Tensor]) -> Tensor:
    import torch

    gradients = (torch.autograd.grad(total, parameters, retain_graph=True) for total in logprobs)
    return torch.stack([torch.stack([g.float().square().sum() for g in parts]).sum() for parts in gradients])
