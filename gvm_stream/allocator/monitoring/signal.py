"""Signal per token with prompt selection relative to uniform sampling, measured during a run.

The signal of a prompt is p(1-p) or, for an estimator that uses graded rewards, their variance. Shadow groups have two
rollouts or more, so they estimate it without bias, and without the allocator's own estimates. Let x be that estimate, t
the tokens of a rollout, and q the chance that the policy gave the prompt, relative to a uniform draw. Half of the
shadow groups are drawn uniformly and half by q, so each has the
weight w = 1 / (1 + q) (the balance heuristic of Veach and Guibas, SIGGRAPH 1995):

    gain = (sum w q x / sum w q t) / (sum w x / sum w t)

It is exactly 1 if all chances are equal. The interval is that of the delta method on log gain.
"""

from __future__ import annotations

import math

import msgspec
import numpy as np

from gvm_stream.allocator.monitoring.gain import MIN_GROUPS, Z95, Gain
from gvm_stream.allocator.types import ClosedGroup


class SignalMeter(msgspec.Struct):
    shadows: int = 0
    others: int = 0
    mixed: int = 0
    """Number of shadow groups with a success and a failure."""
    sums: list[float] = msgspec.field(default_factory=lambda: [0.0] * 4)
    products: list[float] = msgspec.field(default_factory=lambda: [0.0] * 16)

    def observe(self, group: ClosedGroup, chance: float, *, graded: bool = False) -> None:
        n = group.successes + group.failures
        if not group.shadow:
            self.others += 1
        elif n > 1:
            x, t = group.successes * group.failures / (n * (n - 1)), sum(m.tokens for m in group.members) / n
            if graded:
                x = float(np.var([member.reward - group.members[0].reward for member in group.members], ddof=1))
            terms = np.array([chance * x, chance * t, x, t]) / (1 + chance)
            self.shadows += 1
            self.mixed += x > 0
            self.sums = (terms + self.sums).tolist()
            self.products = (np.outer(terms, terms).ravel() + self.products).tolist()

    def estimate(self) -> Gain:
        if self.mixed < MIN_GROUPS or min(self.sums) <= 0:
            return Gain(None, None, None, self.shadows, self.others)
        signs = np.array([1.0, -1.0, -1.0, 1.0])
        log_gain, slopes = float(signs @ np.log(self.sums)), signs / self.sums
        half = Z95 * math.sqrt(max(float(np.outer(slopes, slopes).ravel() @ self.products), 0.0))
        return Gain(math.exp(log_gain), math.exp(log_gain - half), math.exp(log_gain + half), self.shadows, self.others)
