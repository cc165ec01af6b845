from __future__ import annotations

from itertools import product

import numpy as np
import pytest

from gvm_stream.allocator.statistics.grad_norm_proxy import grad_sq_norm_proxy


def test_certain_tokens_have_no_grad_sq_norm_and_unlikely_ones_have_one_each() -> None:
    assert grad_sq_norm_proxy(np.zeros(5, np.float32)) == 0
    assert grad_sq_norm_proxy(np.array([np.log(0.5), -30.0], np.float32)) == pytest.approx(0.25 + 1, abs=1e-6)
    assert grad_sq_norm_proxy(np.zeros(0, np.float32)) == 0


def test_the_proxy_brackets_the_squared_norm_of_the_logit_gradient() -> None:
    rng = np.random.default_rng(0)
    for _ in range(200):
        pi = rng.dirichlet(np.full(rng.integers(2, 40), rng.uniform(0.05, 3)))
        y = rng.choice(pi.size, p=pi)
        exact = np.square((np.arange(pi.size) == y) - pi).sum()
        proxy = grad_sq_norm_proxy(np.log(pi[y : y + 1]).astype(np.float32))
        assert proxy <= exact * (1 + 1e-5) + 1e-9
        assert exact <= 2 * proxy * (1 + 1e-5) + 1e-9


def test_over_responses_of_a_policy_the_proxy_brackets_the_squared_norm_of_the_whole_gradient() -> None:
    """The terms of different tokens are martingale differences. With two tokens, each is exactly twice its proxy."""
    pi = np.array([0.7, 0.3])
    responses = np.array(list(product(range(2), repeat=6)))
    whole = np.square((np.eye(2)[responses] - pi).sum(axis=1)).sum(axis=1)
    proxies = np.array([grad_sq_norm_proxy(np.log(pi[response]).astype(np.float32)) for response in responses])
    chances = pi[responses].prod(axis=1)
    assert chances @ whole == pytest.approx(2 * chances @ proxies, rel=1e-5)
