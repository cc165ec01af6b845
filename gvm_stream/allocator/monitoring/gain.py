"""Token efficiency of the policy relative to uniform allocation, measured during a run.

A random share of groups, the control groups, gets the same number of rollouts whatever the policy says. Two numbers are
taken of every group: its tokens t, and the error x = w^2 sum_j c_j^2 e_j that its rollouts leave in the gradient, where
c_j are coefficients and e_j squared norms (the noise of independent terms). Averaging more groups makes up for a
noisier one, so error times tokens is what counts:

    gain = mean(x) mean(t) of the uniform groups / mean(x) mean(t) of the others

The gain is above 1 if the policy saves tokens. If a policy decides how many prompts share a batch, x also includes the
variance between prompts, which no number of rollouts lowers (`Policy.between_prompts`), and t includes what a group
costs before its first rollout. The interval is that of the delta method on log gain. The gain compares noise only: it
does not include the bias of RAFT, which leaves out prompts without an accepted rollout.
"""

from __future__ import annotations

import math

import msgspec

Z95 = 1.96
MIN_GROUPS = 8
"""Number of groups that each arm needs before a gain is given."""


class Gain(msgspec.Struct, frozen=True):
    """Estimated gain with its 95 % interval; all three are None while there are too few groups."""

    gain: float | None
    low: float | None
    high: float | None
    uniform_groups: int = msgspec.field(name="uniform_visits")
    allocated_groups: int = msgspec.field(name="allocated_visits")


class Arm(msgspec.Struct):
    """Sums over the groups of one arm, where x is the error and t the number of tokens."""

    groups: int = msgspec.field(default=0, name="visits")
    x: float = 0.0
    t: float = 0.0
    xx: float = 0.0
    tt: float = 0.0
    xt: float = 0.0

    def observe(self, error: float, tokens: float) -> None:
        self.groups += 1
        self.x += error
        self.t += tokens
        self.xx += error * error
        self.tt += tokens * tokens
        self.xt += error * tokens

    def log_product(self) -> tuple[float, float]:
        """Return log(mean x mean t) and its variance: that of x / mean x + t / mean t, over the number of groups."""
        n, x, t = self.groups, self.x / self.groups, self.t / self.groups
        second = self.xx / n / (x * x) + self.tt / n / (t * t) + 2 * self.xt / n / (x * t)
        return math.log(x * t), max(0.0, second - 4) / (n - 1)


class GainMeter(msgspec.Struct):
    uniform: Arm = msgspec.field(default_factory=Arm)
    allocated: Arm = msgspec.field(default_factory=Arm)

    def observe(self, shadow: bool, error: float, tokens: float) -> None:
        """Add a group. `error` is in units of weight^2 x squared gradient norm; `tokens` are all that it took."""
        (self.uniform if shadow else self.allocated).observe(error, tokens)

    def estimate(self) -> Gain:
        arms = (self.uniform, self.allocated)
        groups = (self.uniform.groups, self.allocated.groups)
        if min(groups) < MIN_GROUPS or any(arm.x <= 0 or arm.t <= 0 for arm in arms):
            return Gain(None, None, None, *groups)
        (u, var_u), (a, var_a) = (arm.log_product() for arm in arms)
        half = Z95 * math.sqrt(var_u + var_a)
        return Gain(math.exp(u - a), math.exp(u - a - half), math.exp(u - a + half), *groups)
