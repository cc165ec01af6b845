"""Retirement: a prompt that is shown to be dead or solved is not sampled for some policy versions."""

from __future__ import annotations

from typing import NamedTuple

from gvm_stream.allocator.statistics.confidence import excludes


class Retirement(NamedTuple):
    """The rule, with the settings `retire_alpha`, `dead_below`, `solved_above` and `readmit_versions`."""

    alpha: float = 0.0
    dead_below: float = 0.0
    solved_above: float = 1.0
    readmit_versions: int = 1

    def is_due(self, successes: int, failures: int) -> bool:
        """Return whether the confidence sequence of these counts, not both 0, lies beyond one of the thresholds."""
        rate = successes / (successes + failures)
        dead = rate < self.dead_below and excludes(successes, failures, self.dead_below, self.alpha)
        return dead or (rate > self.solved_above and excludes(successes, failures, self.solved_above, self.alpha))

    def readmit(self, retired: dict[int, int], version: int, pool: int) -> None:
        """Remove the prompts whose time is over from `retired` (position -> policy version, oldest first). If all
        `pool` prompts are retired, the oldest comes back early, because there is nothing else to sample."""
        while retired:
            position, since = next(iter(retired.items()))
            if version - since < self.readmit_versions and len(retired) < pool:
                break
            del retired[position]


NEVER = Retirement()
