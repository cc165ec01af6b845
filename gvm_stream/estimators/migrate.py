"""The scale of the rewards in a stored batch of a release that did not record one."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from gvm_stream.common.reward_signal import RewardScale
from gvm_stream.estimators.base import Group


def former_scale(groups: Sequence[Group]) -> RewardScale:
    """Return the scale with which the batch was trained on then: the gap between its successes and its failures."""
    rewards, won = np.concatenate([g.rewards for g in groups]), np.concatenate([g.accepted for g in groups])
    return RewardScale(max(rewards[won].min() - rewards[~won].max(), 0) if 0 < won.mean() < 1 else 0)
