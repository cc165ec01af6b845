"""Beta prior of the pass rates of prompts, fitted to the groups as they come (empirical Bayes)."""

from __future__ import annotations

from math import exp, lgamma

MIN_STRENGTH, MAX_STRENGTH = 0.05, 50.0
"""Bounds of both parameters of the prior."""
MEMORY = 4096
"""Groups after which the weight of one has decayed to 1/e. Rates move, because the policy learns."""


def log_marginal(a: float, b: float, successes: int, failures: int) -> float:
    """Return log B(a+s, b+f) - log B(a, b), the log-probability of one such sequence when p ~ Beta(a, b)."""
    return (
        (lgamma(a + successes) - lgamma(a))
        + (lgamma(b + failures) - lgamma(b))
        - (lgamma(a + b + successes + failures) - lgamma(a + b))
    )


class OnlinePrior:
    """Beta(a, b) by recursive maximum likelihood: a natural-gradient step per group, with the running empirical Fisher
    information of (log a, log b).

    The step follows the likelihood of a group *given what was known of its prompt before*. These conditional
    likelihoods multiply to the joint beta-binomial likelihood of the prompt, and their scores are martingale
    differences. So it makes no difference how the numbers of rollouts, or the prompts to repeat, were chosen from
    earlier outcomes. Moments of groups, or the likelihood of each group taken alone, would be biased by that choice.
    """

    def __init__(self, a: float, b: float) -> None:
        self.a = a
        self.b = b
        self._information = (0.0, 0.0, 0.0)
        """Fisher information of log a, of log b, and its element off the diagonal."""

    def observe(self, successes: int, failures: int, known_successes: float = 0.0, known_failures: float = 0.0) -> None:
        """Learn from a group of a prompt, given the (discounted) counts that were known of it before. O(rollouts)."""
        a, b = self.a, self.b
        of_all = _digamma_rise(a + b + known_successes + known_failures, successes + failures)
        grad_a = a * (_digamma_rise(a + known_successes, successes) - of_all)
        grad_b = b * (_digamma_rise(b + known_failures, failures) - of_all)
        keep = 1 - 1 / MEMORY
        aa, bb, ab = self._information
        aa, bb, ab = keep * aa + grad_a * grad_a, keep * bb + grad_b * grad_b, keep * ab + grad_a * grad_b
        self._information = (aa, bb, ab)
        # The start values count as if log a and log b were known with standard deviation 1, which is as much as some
        # ten prompts tell.
        determinant = (1 + aa) * (1 + bb) - ab * ab
        self.a = _bounded(a * exp(((1 + bb) * grad_a - ab * grad_b) / determinant))
        self.b = _bounded(b * exp(((1 + aa) * grad_b - ab * grad_a) / determinant))

    def state_dict(self) -> dict[str, list[float]]:
        return {"parameters": [self.a, self.b], "information": list(self._information)}

    def load_state_dict(self, state: dict[str, list[float]]) -> None:
        self.a, self.b = state["parameters"]
        aa, bb, ab = state["information"]
        self._information = (aa, bb, ab)


def _digamma_rise(x: float, n: int) -> float:
    """Return digamma(x + n) - digamma(x) by the recurrence of digamma, which is exact and takes O(n)."""
    return sum([1 / (x + j) for j in range(n)])


def _bounded(parameter: float) -> float:
    return min(max(parameter, MIN_STRENGTH), MAX_STRENGTH)
