"""Variance of a prompt's gradient estimate per rollout, from pass rates and squared norms. Arrays are [B].

E+ is the expected squared norm of the score grad log pi(y) of accepted rollouts, E- that of the others.
"""

from __future__ import annotations

from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.statistics.posterior import Posterior


def rloo_variance(posterior: Posterior, norm_success: Floats, norm_failure: Floats) -> Floats:
    """Return V = E[p(1-p)^2] E+ + E[p^2(1-p)] E-. The leave-one-out gradient of n rollouts has variance V / (n-1).

    This holds to leading order in 1/n, and exactly if E+ = E- and the mean scores vanish. The term -||grad p||^2 of the
    full V (CurES, arXiv 2510.01037) is left out, because it takes the difference between the mean scores of accepted
    and other rollouts, which cannot be derived from the norms. So V is too large by the squared signal of one rollout,
    which is small compared with its noise.
    """
    return posterior.moment(1, 2) * norm_success + posterior.moment(2, 1) * norm_failure


def reinforce_variance(posterior: Posterior, norm_success: Floats) -> Floats:
    """Return V = E[p] E+. The mean over n rollouts of reward x score has variance V / n. The squared signal is left
    out, as in `rloo_variance`."""
    return posterior.mean() * norm_success


def raft_variance(posterior: Posterior, norm_success: Floats, alpha: float = 1e-3, beta: float = 2.0) -> Floats:
    """Return V = E+ E[1/(p + alpha p^(1-beta))]. The mean score of the accepted of n rollouts has variance V / n.

    This is GVM's bound E+ / p with its damping (arXiv 2505.02391, Proposition 1), averaged over what is known of p. It
    is good where many rollouts are accepted. E[1/p] itself is infinite for a <= 1, that is for as long as nothing was
    accepted.
    """
    return norm_success * posterior.expect(lambda p: _damped_inverse(p, alpha, beta))


def gvm_value(p: Floats, grad_sq_norm: Floats, alpha: float = 1e-3, beta: float = 2.0) -> Floats:
    """Return G^2 / (p + alpha p^(1-beta)) at known rates p, where G^2 is `grad_sq_norm`. The numbers of rollouts in
    Proposition 1 of arXiv 2505.02391 are proportional to its square root. At p = 0 the damping makes it 0. It needs
    alpha > 0 and beta > 1."""
    return grad_sq_norm * _damped_inverse(p, alpha, beta)


def _damped_inverse(p: Floats, alpha: float, beta: float) -> Floats:
    return p ** (beta - 1) / (p**beta + alpha)
