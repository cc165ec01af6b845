"""Signal per token with prompt selection relative to uniform sampling, measured during a run.

The signal of a prompt is p(1-p) or, for an estimator that uses graded rewards, their variance. A group of a fixed size
of at least 2 estimates it without bias, and without the allocator's own estimates. Let x be that estimate, t the cost
of a rollout, and q the prompt's sampling probability, relative to a uniform draw. Of the groups that are used,
the share u was drawn uniformly and the others by q, so each has the weight w = 1 / (u + (1 - u) q) (the balance
heuristic of Veach and Guibas, SIGGRAPH 1995):

    gain = (sum w q x / sum w q t) / (sum w x / sum w t)

It is exactly 1 if all q are equal. The interval is that of the delta method on log gain.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

import msgspec
import numpy as np

from gvm_stream.allocator.monitoring.gain import MIN_GROUPS, Z95, Gain
from gvm_stream.allocator.types import ClosedGroup


class SignalMeter(msgspec.Struct):
    controls: int = msgspec.field(default=0, name="shadows")
    others: int = 0
    mixed: int = 0
    """Number of groups used whose rewards differ."""
    sums: list[float] = msgspec.field(default_factory=lambda: [0.0] * 4)
    products: list[float] = msgspec.field(default_factory=lambda: [0.0] * 16)

    def observe_batch(
        self, groups: Iterable[tuple[ClosedGroup, float, float]], *, graded: bool, uniform: float = 0
    ) -> None:
        """Add groups, each with its q and the cost of a rollout (0: its tokens). Given `uniform`, the share of all
        groups that were drawn uniformly, every group is used."""
        rows = []
        for group, sampling_prob, cost in groups:
            n = len(group.members)
            self.others += not group.shadow
            if n > 1 and (group.shadow or uniform):
                x = group.successes * group.failures / (n * (n - 1))
                if graded:
                    rewards = [member.reward - group.members[0].reward for member in group.members]
                    x = max(sum([reward * reward for reward in rewards]) - sum(rewards) ** 2 / n, 0) / (n - 1)
                self.controls += group.shadow
                self.mixed += x > 0
                rows.append((sampling_prob, x, cost or sum([member.tokens for member in group.members]) / n))
        if rows:
            q, x, t = np.array(rows).T
            terms = np.array([q * x, q * t, x, t]) / (uniform + (1 - uniform) * q if uniform else 1 + q)
            self.sums = (terms.sum(axis=1) + self.sums).tolist()
            self.products = ((terms @ terms.T).ravel() + self.products).tolist()

    def estimate(self) -> Gain:
        if min(self.mixed, self.controls) < MIN_GROUPS or min(self.sums) <= 0:
            return Gain(None, None, None, self.controls, self.others)
        signs = np.array([1.0, -1.0, -1.0, 1.0])
        log_gain, slopes = float(signs @ np.log(self.sums)), signs / self.sums
        half = Z95 * math.sqrt(max(float(np.outer(slopes, slopes).ravel() @ self.products), 0.0))
        return Gain(
            math.exp(log_gain), math.exp(log_gain - half), math.exp(log_gain + half), self.controls, self.others
        )
