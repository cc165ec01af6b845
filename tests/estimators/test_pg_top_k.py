"""RLPT: the policy gradient within the tokens that a frozen model finds likeliest."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from gvm_stream.config import Config
from gvm_stream.config.file import load_config
from gvm_stream.errors import ConfigError
from gvm_stream.estimators.losses import PolicyGradientTopK, Responses, TeacherLogprobs
from gvm_stream.methods import load_methods
from tests.support import ROOT

CONFIG = ROOT / "examples" / "arithmetic.toml"
BASE = torch.tensor([0.4, 0.3, 0.15, 0.1, 0.05], dtype=torch.float64).log()
KEPT = 3
"""The base model finds the first three of five tokens likeliest."""
SAMPLER = torch.tensor([0.3, 0.2, 0.2, 0.2, 0.1], dtype=torch.float64).log()
REWARDS = torch.tensor([1.0, 0.0, 0.5, 9.0, -9.0], dtype=torch.float64)


def gradient(logits: Tensor, token: int, advantage: float = 1.0, cap: float = 2.0) -> Tensor:
    """Of a response with this token alone."""
    policy = logits.log_softmax(-1)
    lesson = TeacherLogprobs(BASE[token].view(1, 1), BASE[:KEPT].view(1, 1, KEPT), policy[:KEPT].view(1, 1, KEPT))
    r = Responses.of(
        policy[token].view(1, 1), SAMPLER[token].view(1, 1), torch.ones(1, 1, dtype=torch.bool),
        torch.full((1, 1), advantage, dtype=torch.float64), torch.zeros(1, 1), lesson,
    )  # fmt: skip
    return torch.autograd.grad(PolicyGradientTopK(cap=cap).terms(r).sum(), logits)[0]


@pytest.fixture
def logits() -> Tensor:
    return torch.tensor([0.5, -0.2, 0.1, 0.9, -0.4], dtype=torch.float64, requires_grad=True)


def test_a_worked_example() -> None:
    # Within the kept tokens the policy gives 1/2, 1/4, 1/4. The first was sampled with 0.3, so its weight is 5/3.
    logits = torch.tensor([0.2, 0.1, 0.1, 0.3, 0.3], dtype=torch.float64).log().requires_grad_()
    expected = torch.tensor([-1 / 2, 1 / 4, 1 / 4, 0, 0], dtype=torch.float64)
    torch.testing.assert_close(gradient(logits, 0, advantage=2.0), 2 * 5 / 3 * expected)
    torch.testing.assert_close(gradient(logits, 0, cap=1.5), 1.5 * expected)


@pytest.mark.parametrize("token", [3, 4])
def test_a_token_outside_has_no_gradient(logits: Tensor, token: int) -> None:
    assert not gradient(logits, token).any()


def test_the_mean_gradient_is_that_of_a_policy_that_samples_the_kept_tokens_only(logits: Tensor) -> None:
    expected_reward = (logits[:KEPT].softmax(-1) * REWARDS[:KEPT]).sum()
    (expected,) = torch.autograd.grad(-expected_reward, logits)
    chances = SAMPLER.exp()
    mean = sum(chances[y] * gradient(logits, y, REWARDS[y].item(), cap=1e9) for y in range(5))
    torch.testing.assert_close(mean, expected)
    assert not expected[KEPT:].any()


def configured(*overrides: str) -> Config:
    return load_config(CONFIG, list(overrides))


def test_rollouts_without_advantage_are_left_out_unlike_with_distillation() -> None:
    teacher = "--learner.teacher=model"
    assert not load_methods(configured("--learner.loss=pg_top_k", teacher), "all").needs_no_reward
    assert load_methods(configured("--learner.loss=distill", teacher), "all").needs_no_reward


def test_it_needs_a_teacher() -> None:
    with pytest.raises(ConfigError, match=r'learner.loss = "pg_top_k" needs learner.teacher'):
        configured("--learner.loss=pg_top_k")
