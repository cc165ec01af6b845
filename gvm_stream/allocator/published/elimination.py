"""The policy `elimination`: prompt selection that rarely samples solved and hopeless prompts, plus Neyman
allocation."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np

from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.budget import AnyBudget, Price, Rollouts
from gvm_stream.allocator.policies.apportionment import Plan, allocate
from gvm_stream.allocator.policies.base import Capabilities, PromptStats, register
from gvm_stream.allocator.published.cochran import FLAT, accepted_rounds, groups_of_size, variance_between
from gvm_stream.allocator.published.upfront import Neyman
from gvm_stream.allocator.selection.inclusion import capped_shares
from gvm_stream.allocator.selection.states import ACTIVE, MARGIN, MIN_GROUPS, prompt_states
from gvm_stream.allocator.statistics.grades import Grades
from gvm_stream.allocator.statistics.posterior import Posterior

MAX_WEIGHT_RATIO = 10.0
"""With `unbiased`: greatest ratio of two sampling probabilities, and so of two importance weights 1/q."""
SIGNAL_SHARE = 1.0
"""With `choose_size`: the `signal_share` of `cochran`."""
MAX_CHOSEN_SIZE, MIN_CHOSEN_PROMPTS = 16, 4
MAX_DRAWS = 4


@register("elimination")
class Elimination(Neyman, frozen=True, kw_only=True):
    """Successive elimination of prompts. Each candidate prompt is sampled with its own probability q. The prompts that
    are drawn share the budget as with `neyman`, in either of its designs.

    By default, q grows with E[p(1-p)] g / c^1.5, where g is the squared gradient norm per token: the signal of a
    rollout over its tokens c, and over its noise, which grows like the square root of c. Training then follows the
    gradient of the sum of q p with q held fixed, a curriculum. Solved and hopeless prompts are sampled with the
    probability `probe`.

    In the `unbiased` form, a group has the importance weight 1/q and the objective is unchanged. The variance for given
    tokens is then least if q is proportional to sqrt(V / c), which is Neyman's rule extended to less than one group per
    prompt.

    Given `Costs`, c is the expected time of a group in both forms.
    """

    unbiased: bool = False
    focus: float = 2.0
    """Exponent with which a prompt's value, E[p(1-p)] g / c^cost_power, enters its sampling probability q."""
    cost_power: float = 1.5
    """Exponent of the expected response length c in that value. With 0, prompts with short responses are not
    preferred."""
    quantile: float = 0.95
    """Prompts whose value is above this quantile of the active prompts have q = 1, so that training does not narrow
    down on a few."""
    margin: float = MARGIN
    """A prompt is hopeless if its expected pass rate is within this of 0, and solved if within this of 1."""
    min_visits: int = MIN_GROUPS
    """Until a prompt has had this many groups, the margin is `EARLY_MARGIN` times as wide. Where many gold answers are
    wrong, a single failure would otherwise eliminate the hard prompts, too."""
    probe: float = 0.005
    """Minimum sampling probability q, which solved and hopeless prompts keep so that a change is noticed."""
    max_ratio: float = 0.0
    """A prompt is drawn at most this many times as often as uniform sampling draws it, and at most this many times more
    rarely. The same then holds for every category and length class, and no prompt is solved or hopeless before its
    first rollout. 0 means no bound."""
    choose_size: bool = False
    """Choose the mean group size at which a batch has the least gradient variance for its cost, as `cochran` does. The
    batch keeps its number of rollouts, and so gets more or fewer prompts."""
    min_signal_groups: int = 0
    """A batch that ends with fewer groups with signal draws as many prompts again, up to four times its budget in all.
    A group has signal if its rewards differ by more than a tolerance or, with the advantage `posterior`, are
    unexpected. The relative variance of the gradient falls like one over their number.
    `choose_size` then takes no size that leaves too few prompts for this number."""

    def __post_init__(self) -> None:
        super().__post_init__()
        ranges = {
            "focus": (0, 16),
            "cost_power": (0, 4),
            "quantile": (0, 1),
            "margin": (0, 0.5),
            "min_visits": (0, 1000),
            "probe": (0.001, 1),
            "min_signal_groups": (0, 100_000),
        }
        for name, (low, high) in ranges.items():
            if not low <= (value := getattr(self, name)) <= high:
                raise ValueError(f"{name} = {value} must be from {low} to {high}")
        if self.max_ratio and not 1 < self.max_ratio < math.inf:
            raise ValueError(f"max_ratio = {self.max_ratio} must be a finite number above 1, or 0 for no bound")
        for name in ("focus", "cost_power", "probe") if self.unbiased else ():
            if (value := getattr(self, name)) != getattr(Elimination(), name):
                raise ValueError(f"{name} = {value} has no effect with unbiased = true, where the variance decides")

    def capabilities(self) -> Capabilities:
        return replace(
            super().capabilities(),
            draws_prompts=True,
            curriculum=not self.unbiased,
            sets_prompt_count=self.choose_size or type(self).prompts_of_step is not Elimination.prompts_of_step,
            uses_costs=True,
            learned_estimates=True,
            min_signal_groups=self.min_signal_groups,
            max_draws=MAX_DRAWS if self.min_signal_groups else 1,
        )

    def states(self, posterior: Posterior, groups: Ints, grades: Grades | None = None) -> Ints:
        """Return the index into `STATES` for each prompt. One whose graded rewards vary is active."""
        widest = self.margin * (groups > 0) if self.max_ratio else self.margin
        return prompt_states(posterior, groups, grades, widest, self.min_visits)

    def chances(self, view: PromptStats) -> Floats:
        """Return the sampling probability q of each of these prompts, in (0, 1]."""
        active = self.states(view.posterior, view.groups, view.grades) == ACTIVE
        if self.unbiased or not active.any():
            active[:] = True
        cost = view.group_seconds(view.time.group_size) if view.time else view.cost
        if self.unbiased:
            value, power, min_share = view.variance(self.alpha) / cost, 0.5, 1 / MAX_WEIGHT_RATIO
        else:
            # Hopeless prompts have the largest gradients, so a norm counts only as far as it is below the median.
            grad_sq_norm = view.grad_sq_norm_success / view.cost
            grad_sq_norm = np.minimum(grad_sq_norm, np.median(grad_sq_norm[active]))
            value = view.weight * view.reward_variance() * grad_sq_norm / cost**self.cost_power
            power, min_share = self.focus, self.probe
        relative = np.minimum(value / np.quantile(value[active], self.quantile), 1)
        chances = np.where(active, np.maximum(relative**power, min_share), min_share)
        return _bounded(chances, self.max_ratio) if self.max_ratio else chances

    def between_prompts(self, view: PromptStats) -> Floats:
        return variance_between(view, SIGNAL_SHARE) if self.choose_size else super().between_prompts(view)

    def prompts_of_step(self, view: PromptStats, budget: AnyBudget, prompts: int) -> tuple[int, AnyBudget]:
        if not self.choose_size:
            return prompts, budget
        total, drawn = prompts * budget.rollouts, self.chances(view)
        between, within = drawn @ self.between_prompts(view), drawn @ view.variance(self.alpha)
        largest = max(min(view.max_rollouts, MAX_CHOSEN_SIZE, int(total / MIN_CHOSEN_PROMPTS)), view.min_rollouts)
        sizes = list(range(view.min_rollouts, largest + 1))
        if self.min_signal_groups:
            expected = {n: total / n * np.average(view.signal_probability(n), weights=drawn) for n in sizes}
            sizes = [n for n in sizes if expected[n] >= min(self.min_signal_groups, max(expected.values()))]
        products = np.array([(between + within / (n - view.offset)) * (drawn @ view.group_seconds(n)) for n in sizes])
        return groups_of_size(view, total, sizes[int(np.argmax(products <= FLAT * products.min()))])

    def plan(self, view: PromptStats, budget: AnyBudget) -> Plan:
        if self.choose_size and (view.coefficient == "raft" or not isinstance(budget, Rollouts)):
            raise ValueError("choose_size = true needs a budget in rollouts, and the coefficient rloo or reinforce")
        return super().plan(view, budget)

    def plan_rounds(self, view: PromptStats, budget: AnyBudget) -> Plan:
        """Return rounds of `min_rollouts` with `reinforce`, otherwise those of `neyman`. Raise ValueError like it."""
        if self.choose_size:
            raise ValueError("choose_size = true needs the planned design: in rounds, the rewards decide the sizes")
        if view.coefficient != "reinforce":
            return super().plan_rounds(view, budget)
        cost = view.charged(budget)
        price = allocate(
            view.variance(), cost, budget, min_rollouts=view.min_rollouts, max_rollouts=view.max_rollouts, offset=0
        ).price
        price = budget.price if isinstance(budget, Price) else price
        threshold = math.inf if math.isnan(price) else price * view.price_factor
        return accepted_rounds(view, threshold * cost, view.min_rollouts)._replace(price=price)


def _bounded(chances: Floats, ratio: float) -> Floats:
    """Return sampling probabilities that are within a factor of `ratio` of their mean: a uniform part, plus a capped
    part in proportion to `chances`."""
    floor = 1 / ratio
    relative = floor + capped_shares(chances, (1 - floor) * len(chances), ratio - floor)
    return relative / float(relative.max())
