"""The baseline of the adaptive rule."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import numpy as np

from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.policies.base import PromptStats
from gvm_stream.reward_signal import SAME_REWARD

MIN_PRIOR_SHARE = 0.15
"""Share of the baseline below which a count of the prior is left out. A group with the expected outcomes then has no
gradient, and the learner skips it."""


def norm_ratios(stats: PromptStats) -> Floats:
    """Return k [B]: the squared gradient norm of a success over that of a failure, and 1 if it is not clearly lower.

    The baseline with the least variance is the mean reward weighted by squared norms. A wrong answer is often an
    unlikely one, with a large gradient, so that baseline is below the pass rate."""
    ratios = stats.grad_sq_norm_success / stats.grad_sq_norm_failure
    return np.where(ratios < 1 - MIN_PRIOR_SHARE, ratios, 1.0)


class PriorBaseline(msgspec.Struct, frozen=True):
    """The prior of a prompt's pass rate, and the rewards that it stands for. Both come from earlier groups."""

    a: float
    b: float
    failure: float
    """Reward of a failure."""
    gap: float
    """Reward of a success minus that of a failure. The rest of a graded reward has the leave-one-out baseline."""
    norm_ratio: float = 1.0
    """Factor k on the estimated pass rate, from `norm_ratios`."""

    def coefficients(self, rewards: Sequence[float], successes: Sequence[bool], weights: Sequence[float]) -> Floats:
        """Return the weighted advantages w (r - baseline) [n] of a complete group, in launch order."""
        least = MIN_PRIOR_SHARE * (self.a + self.b + 1 / weights[0] - 1)  # no outcome has entered the first weight
        k = self.norm_ratio
        a, b = self.a * (k * self.a >= least), self.b * (self.b >= least or k < 1)
        if len(rewards) == 1:
            return np.array([rewards[0] - self.failure - self.gap * k * (a / (a + b))])
        r, s, w = np.array([rewards, successes, weights], float)
        differ = max(rewards) - min(rewards) > SAME_REWARD * max(map(abs, rewards))
        values = np.array([(r - r[0]) * differ, s - s[0], np.ones(len(w))])  # so that equal outcomes give exactly 0
        later = (w * values)[:, ::-1].cumsum(1)[:, ::-1] - w * values
        *sums, others = values.cumsum(1) - values + later / w
        of_reward, of_success = values[:2] - sums / others
        with_prior = k * (a * (s - 1) + b * s + others * of_success) / (a + b + others) + (1 - k) * s
        return np.asarray(w * (of_reward + self.gap * (with_prior - of_success)))
