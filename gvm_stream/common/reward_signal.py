"""Definitions of success and signal, and limits on reward parts, for all processes. It needs no numpy."""

import math
import re
from collections.abc import Collection, Iterable, Sequence
from itertools import compress
from operator import not_
from typing import NamedTuple

import msgspec

SAME_REWARD = 1e-9
"""Rewards count as equal if they differ by at most this share of their magnitude, because the floating-point mean of
equal numbers may differ from them."""
SUCCESS_REWARD = 0.5
"""Minimum reward that counts as a success, for rollouts without an explicit `success`."""
MAX_PARTS = 32
"""Maximum number of reward components that are logged separately."""
MAX_PART_NAME = 80
MAX_EXPLANATION = 1000
"""Maximum number of characters of a judge's reason."""
CORRECTNESS = re.compile(r"(?<![a-z])(acc|accuracy|correct|correctness|success)(?![a-z])", re.IGNORECASE)
_SHAPING = re.compile(r"(?<![a-z])(format|length|overlong|penalty|repetition)", re.IGNORECASE)


def is_success(reward: float, success: bool | None) -> bool:
    return reward >= SUCCESS_REWARD if success is None else success


def deciding_parts(parts: Iterable[str], summands: Collection[str]) -> list[str]:
    """Return the parts of a reward that may mean success, judging by their names: those that are named for correctness,
    or else the `summands` that are not named for the form of a response."""
    parts = [name for name in parts if not _SHAPING.search(name)]
    telling = [name for name in parts if CORRECTNESS.search(name.rpartition(".")[2])]
    return telling or [name for name in parts if name in summands]


class GroupRewards(NamedTuple):
    rewards: Sequence[float]
    successes: Sequence[bool]

    @property
    def gap(self) -> float | None:
        """Reward of the worst success minus that of the best failure; None without both outcomes."""
        if all(self.successes) or not any(self.successes):
            return None
        return min(compress(self.rewards, self.successes)) - max(compress(self.rewards, map(not_, self.successes)))


class RewardScale(msgspec.Struct, frozen=True):
    gap: float = 0.0
    """Typical reward of a success over a failure; 0 if the estimated pass rate is to be no baseline."""
    tolerance: float = 0.0
    """Difference up to which the rewards of two successes, or of two failures, count as equal."""
    binary: bool = False
    """True if nearly all recent successes have one reward, and nearly all failures another."""

    def differ(self, rewards: Sequence[float], *, mixed: bool = False) -> bool:
        """Return whether rewards differ by more than the tolerance, or than rounding if outcomes are `mixed`."""
        low, high = min(rewards), max(rewards)
        return high - low > max(0.0 if mixed else self.tolerance, SAME_REWARD * max(-low, high))

    def has_signal(self, group: GroupRewards, prior: tuple[float, float], threshold: float = math.inf) -> bool:
        """Return whether a group is worth training on: its rewards differ, or its one outcome had a posterior
        probability of at most 1 - `threshold`. The latter needs the estimated pass rate as the baseline."""
        mixed = len({*group.successes}) > 1
        if self.differ(group.rewards, mixed=mixed):
            return True
        surprise = prior[group.successes[0]] / (sum(prior) + len(group.rewards) - 1)
        return self.gap > 0 and not mixed and surprise >= threshold
