"""Parts that point away from the rest of the gradient are left out of a step."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import Tensor

from gvm_stream.allocator.types import Disposition
from gvm_stream.config import LearnerSection
from gvm_stream.learner.optimizers.agreement import GradientAgreement
from gvm_stream.learner.trainer import Trainer
from gvm_stream.learner.variance.gradient_noise import GradientNoise
from tests.support.plain import plain_settings
from tests.support.training import group, make_config, make_model, rollout


def filtered(gradients: Tensor, shares: list[float], most: float, noise: bool = False) -> tuple[Tensor, list[bool]]:
    """The gradient of a step with these parts [K, P], in two parameters, and which of them were left out."""
    first, second = torch.zeros(2, requires_grad=True), torch.zeros(gradients.shape[1] - 2, requires_grad=True)
    measured = GradientNoise([first, second], seed=0) if noise else None
    agreement = GradientAgreement([first, second], most, measured)
    for row, share in zip(gradients, shares, strict=True):
        torch.autograd.backward(first @ row[:2] + second @ row[2:])
        agreement.part(share, 1)
    agreement.finish()
    assert first.grad is not None
    assert second.grad is not None
    return torch.cat([first.grad, second.grad]), agreement.left_out


@pytest.mark.parametrize("seed", range(5))
def test_what_remains_is_the_mean_of_the_parts_that_agree_with_those_before(seed: int) -> None:
    random = np.random.default_rng(seed)
    gradients, shares, most = random.normal(size=(12, 4)), random.dirichlet(np.ones(12)), 0.97
    kept = [0]
    for k in range(1, 12):
        running = gradients[kept].sum(0)
        cosine = running @ gradients[k] / np.linalg.norm(running) / np.linalg.norm(gradients[k])
        if 1 - cosine <= most:
            kept.append(k)
    assert 1 < len(kept) < 12
    found, left_out = filtered(torch.tensor(gradients, dtype=torch.float32), shares.tolist(), most)
    assert [k for k, out in enumerate(left_out) if not out] == kept
    np.testing.assert_allclose(found.numpy(), gradients[kept].sum(0) / shares[kept].sum(), rtol=1e-4, atol=1e-5)


def test_without_any_agreement_nothing_remains_and_parts_without_gradient_do_not_count() -> None:
    one, none = torch.tensor([1.0, 0.0, 2.0]), torch.zeros(3)
    assert not filtered(torch.stack([none, one, -one, none]), [0.25] * 4, 0.97)[0].any()
    assert torch.equal(filtered(torch.stack([none, one, none]), [0.5, 0.25, 0.25], 0.97)[0], one)
    assert torch.equal(filtered(torch.stack([one, -one]), [0.5, 0.5], 2.0)[0], none)


def test_a_gradient_that_is_not_finite_is_not_hidden() -> None:
    broken = torch.tensor([[1.0, 1.0, 1.0], [1.0, float("nan"), 1.0], [1.0, 1.0, 1.0]])
    assert filtered(broken, [0.3, 0.3, 0.4], 0.97)[0].isnan().any()


def test_the_noise_is_that_of_all_parts() -> None:
    gradients = torch.randn(6, 4, generator=torch.Generator().manual_seed(0))
    results = []
    for most in (0.9, 2.0):
        parameter = torch.zeros(4, requires_grad=True)
        noise = GradientNoise([parameter], seed=0)
        agreement = GradientAgreement([parameter], most, noise)
        for row in gradients:
            torch.autograd.backward(parameter @ row)
            agreement.part(1 / 6, 1)
        results.append(noise.result())
        assert any(agreement.left_out) == (most < 2)
    assert results[0].variance == pytest.approx(results[1].variance, rel=1e-5)
    assert results[0].signal == pytest.approx(results[1].signal, rel=1e-5)


def test_rollouts_that_are_left_out_do_not_count_as_trained() -> None:
    """Two groups reward a response and a third one punishes it."""
    model = make_model()
    groups = [
        group(n, rollout(model, 2 * n, [4, 5], float(n < 3)), rollout(model, 2 * n + 1, [6, 7], float(n == 3)))
        for n in range(4)
    ]
    trainer = Trainer(make_config(plain_settings(LearnerSection, gradient_agreement=0.97, measure_every=0)), model)
    result = trainer.train(0, groups, lambda: None)
    assert result.trained
    trained, silent = (set(result.fates[fate]) for fate in (Disposition.TRAINED, Disposition.ZERO_SIGNAL))
    assert trained | silent == set(range(8))
    assert silent in ({6, 7}, {0, 1, 2, 3, 4, 5})
