"""Stopping rules that depend on reward counts: what they do to the objective, and the coefficients that undo it.

A rule samples rollouts of a prompt in rounds and decides whether to stop from the counts (successes s, failures f) at
the end of a round. Any estimator whose weights depend on counts alone has the mean c(p) times the gradient of p. Here
c(p) = E[a]/p + E[b]/(1-p), where a and b are the total weights on successes and failures. So it never changes the
direction of a prompt's gradient, only the weight of the prompt. `implied_objective` computes c exactly by enumeration.
If c = 1 everywhere, the estimator is unbiased.

With a fixed number of rollouts, the leave-one-out estimator has c = 1, but not with adaptive stopping. The
class-conditional estimator q(s, f) (mean score of the successes - mean score of the failures) has c = 1 in both cases.
q is the share of sample paths to (s, f) that begin with a success and a failure (Rao-Blackwell with path counts, after
Girshick, Mosteller and Savage 1946).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from math import exp, inf, log

from gvm_stream.allocator.policies.stopping_rule import Counts, StoppingRule


class Rule(StoppingRule, frozen=True, tag="counts"):
    """Stops after a round once there are at least `successes` successes and `failures` failures.

    Example:

    ```python
    from gvm_stream.allocator import Rule

    rule = Rule(round_size=8, max_rounds=4, successes=2, failures=2)
    assert rule.stops((2, 6)) and not rule.stops((1, 7))
    ```

    This is the balanced rule of Reinforce-Ada (arXiv 2510.04996) with its defaults.

    Args:
        round_size: Number of rollouts in a round.
        max_rounds: Largest number of rounds.
        successes: Number of successes to wait for.
        failures: Number of failures to wait for.
    """

    max_rounds: int = 1
    successes: int = 0
    failures: int = 0

    def __post_init__(self) -> None:
        super().__post_init__()
        if min(self.successes, self.failures) < 0:
            raise ValueError(f"{self} must not ask for a negative number of successes or failures")

    def enough(self, counts: Counts) -> bool:
        return counts[0] >= self.successes and counts[1] >= self.failures


class PosteriorRule(StoppingRule, frozen=True, tag="posterior"):
    """Sequential Neyman allocation: stops once another round is not worth its price.

    Example:

    ```python
    from gvm_stream.allocator import PosteriorRule

    rule = PosteriorRule(round_size=4, max_rounds=8, a=0.5, b=0.5, threshold=0.005)
    assert rule.stops((0, 4)) and not rule.stops((2, 2))
    ```

    Let the posterior from earlier groups be Beta(a, b), and n = s + f the number of rollouts in this group. The
    leave-one-out gradient then has the variance w^2 E q / (n-1), where E is the squared norm of a score and q = p(1-p).
    A round of M rollouts lowers it by w^2 E q / ((n-1)(n+M-1)) per rollout. For q the rule takes the posterior mean
    AB / ((A+B)(A+B+1)), with A = a+s and B = b+f. Sampling stops when this is at most `threshold` (n-1)(n+M-1).

    Args:
        round_size: Number of rollouts in a round.
        max_rounds: Largest number of rounds.
        a: Beta parameter of the successes.
        b: Beta parameter of the failures.
        threshold: Price per token x tokens per rollout / (w^2 E), fixed before sampling.

    Raises:
        ValueError: Unless a, b and threshold are finite and above 0.
    """

    a: float
    b: float
    threshold: float

    def __post_init__(self) -> None:
        super().__post_init__()
        if not all(0 < value < inf for value in (self.a, self.b, self.threshold)):
            raise ValueError(f"{self}: a, b and threshold must be finite numbers above 0")

    @staticmethod
    def near(round_size: int, max_rounds: int, a: float, b: float, threshold: float) -> PosteriorRule:
        """Return the rule with a, b and threshold rounded to a grid of 10 % steps.

        Instances are shared, so that the paths of most groups have been counted already.

        Args:
            round_size: Number of rollouts in a round.
            max_rounds: Largest number of rounds.
            a: Beta parameter of the successes.
            b: Beta parameter of the failures.
            threshold: As for the class, but it may be 0 or infinite.
        """
        threshold = min(max(threshold, 1e-12), 1.0)  # below this range no group stops early, above it every one does
        grid = [round(log(value) / _STEP) for value in (a, b, threshold)]
        return _posterior_rule(round_size, max_rounds, *grid)

    def enough(self, counts: Counts) -> bool:
        n = sum(counts)
        a, b = self.a + counts[0], self.b + counts[1]
        return a * b <= self.threshold * (n - 1) * (n + self.round_size - 1) * (a + b) * (a + b + 1)


class AcceptedRule(PosteriorRule, frozen=True, tag="accepted"):
    """The same rule for a gradient from accepted rollouts without a baseline. With n rollouts its variance is w^2 E p /
    n, where p is taken at its posterior mean, so a round of M lowers it by w^2 E p / (n (n+M)) per rollout. The rule
    can stop after a single rollout."""

    @staticmethod
    def near(round_size: int, max_rounds: int, a: float, b: float, threshold: float) -> AcceptedRule:
        """Return the rule with a, b and threshold rounded to two digits, so that the groups of a step share a few
        rules. The threshold may be 0 or infinite."""
        numbers = (float(f"{value:.1e}") for value in (a, b, min(max(threshold, 1e-12), 1e12)))
        return _accepted_rule(round_size, max_rounds, *numbers)

    def enough(self, counts: Counts) -> bool:
        n = sum(counts)
        return self.a + counts[0] <= self.threshold * n * (n + self.round_size) * (self.a + self.b + n)


@lru_cache(maxsize=1024)
def _accepted_rule(round_size: int, max_rounds: int, a: float, b: float, threshold: float) -> AcceptedRule:
    return AcceptedRule(round_size, max_rounds, a, b, threshold)


_STEP = log(1.1)


@lru_cache(maxsize=1024)
def _posterior_rule(round_size: int, max_rounds: int, a: int, b: int, threshold: int) -> PosteriorRule:
    return PosteriorRule(round_size, max_rounds, exp(a * _STEP), exp(b * _STEP), exp(threshold * _STEP))


Weights = Callable[[StoppingRule, Counts], tuple[float, float]]
"""Maps (rule, counts at the end) to (total weight on successes, total weight on failures without its minus sign)."""


def leave_one_out(rule: StoppingRule, counts: Counts) -> tuple[float, float]:
    """Return the weights of RLOO, the mean over all rollouts of (reward - mean of the others) times the score."""
    s, f = counts
    n = s + f
    weight = s * f / (n * (n - 1)) if n > 1 else 0.0
    return weight, weight


def class_conditional(rule: StoppingRule, counts: Counts) -> tuple[float, float]:
    """Return q(s, f) as the weight on either class, which is 0 if one is empty. The estimator is unbiased under every
    rule, and also after down-sampling a class."""
    q = rule.q_hat(counts)
    return q, q


def balanced(keep: int, counts: Counts) -> Counts:
    """Return how many successes and failures of a pool are kept: half of `keep` from each class if it has as many, and
    the rest from the other class. Source: Reinforce-Ada, arXiv 2510.04996."""
    s, f = counts
    kept_f = min(keep - min(keep // 2, s), f)
    return min(keep - kept_f, s), kept_f


def pool_baseline(keep: int) -> Weights:
    """Return the weights of the released estimator of Reinforce-Ada. It keeps `balanced(keep, ...)` rollouts of the
    pool, with the advantage reward - mean of the whole pool."""

    def weights(rule: StoppingRule, counts: Counts) -> tuple[float, float]:
        s, f = counts
        kept_s, kept_f = balanced(keep, counts)
        mean = s / (s + f)
        return kept_s * (1 - mean) / keep, kept_f * mean / keep

    return weights


def implied_objective(rule: StoppingRule, p: float, weights: Weights = leave_one_out) -> float:
    """Compute exactly how an estimator under a stopping rule scales the gradient of a prompt.

    Example:

    ```python
    from gvm_stream.allocator import Rule, implied_objective

    assert round(implied_objective(Rule(8), p=0.1), 9) == 1  # a fixed group size is unbiased
    assert implied_objective(Rule(8, 4, 2, 2), p=0.1) > 1  # this rule gives hard prompts more weight
    ```

    Args:
        rule: The stopping rule.
        p: Success probability of the prompt.
        weights: The estimator. It maps the rule and the final counts to the total weights on successes and on failures.
            The default is RLOO.

    Returns:
        The factor c(p), which is 1 for an unbiased estimator.

    Raises:
        ValueError: Unless 0 < p < 1.
    """
    if not 0 < p < 1:
        raise ValueError(f"p = {p} must lie between 0 and 1")
    total = 0.0
    for (s, f), paths in rule.ends.items():
        on_successes, on_failures = weights(rule, (s, f))
        total += paths * p**s * (1 - p) ** f * (on_successes / p + on_failures / (1 - p))
    return total
