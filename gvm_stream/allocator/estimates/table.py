"""The table of per-prompt statistics from earlier groups: discounted counts, gradient norms, entropies and costs."""

from __future__ import annotations

from collections.abc import Sequence
from math import exp
from typing import Any

import numpy as np

from gvm_stream.allocator.arrays import Floats, Ints, from_bytes, pack, to_bytes, unpack, with_room
from gvm_stream.allocator.estimates.forgetting import TwoSpeeds
from gvm_stream.allocator.estimates.learned import LearnedDrift
from gvm_stream.allocator.estimates.migrate import stored_table
from gvm_stream.allocator.estimates.population import Population
from gvm_stream.allocator.statistics.grad_norm import GradNormModel, GradNormObservation
from gvm_stream.allocator.statistics.grades import RewardModel
from gvm_stream.allocator.statistics.posterior import Posterior
from gvm_stream.allocator.statistics.prior import OnlinePrior

SHRINK_COST = 2.0
"""Weight of the mean cost over all prompts in a prompt's cost estimate, as a number of rollouts."""
SHRINK_NORM = 8.0
"""Weight of the predicted squared gradient norm in the estimate for a prompt's successes or failures, as a number of
rollouts."""
GLOBAL_MEMORY = 1024
"""Number of groups after which the weight of one in the mean cost over all prompts has decayed to 1/e."""

COLUMNS = (
    *("fast_successes", "fast_failures", "slow_successes", "slow_failures", "fast_log_odds"),
    *("version", "groups", "evidence_successes", "evidence_failures", "tokens", "completed"),
    *("success_norms", "success_norm_sum", "success_norm_tokens"),
    *("failure_norms", "failure_norm_sum", "failure_norm_tokens"),
    *("entropies", "entropy_sum"),
)
"""Columns of the table, in their stored order. Whole numbers are exact in float64, so all share one array, and a group
reads and writes its row at once. The columns from `tokens` on decay at the slow speed."""


def _span(first: str, last: str) -> slice:
    return slice(COLUMNS.index(first), COLUMNS.index(last) + 1)


COUNTS = _span("fast_successes", "fast_log_odds")
VERSION, GROUPS = COLUMNS.index("version"), COLUMNS.index("groups")
EVIDENCE = _span("evidence_successes", "evidence_failures")
COST = _span("tokens", "completed")
SUCCESS_NORMS = _span("success_norms", "success_norm_tokens")
FAILURE_NORMS = _span("failure_norms", "failure_norm_tokens")
NORMS = _span("success_norms", "failure_norm_tokens")
ENTROPY = _span("entropies", "entropy_sum")
UNSEEN = np.zeros(len(COLUMNS))
UNSEEN[VERSION] = -1


class Estimates:
    """Estimates for P prompts, addressed by their position 0..P-1. Each prompt takes 160 bytes."""

    def __init__(
        self,
        *,
        memory: tuple[float, float],
        prior: tuple[float, float],
        learn_prior: bool,
        change_point: float,
        max_tokens: int | None,
        learned: bool = False,
    ) -> None:
        """`memory` has the policy versions after which the fast and the slow counts have decayed to 1/e. A group makes
        its prompt start over if its log Bayes factor, of what was known of the prompt against the prior, is below minus
        `change_point`; 0 for never. `max_tokens` is the maximum response length. `learned` selects the rule
        `LearnedDrift`, which reads neither the fast memory, `learn_prior` nor `change_point`."""
        self.prior = OnlinePrior(*prior)
        """The prior of all prompts; with learned priors, their median."""
        self._rule = LearnedDrift(self.prior) if learned else TwoSpeeds(memory, self.prior, learn_prior, change_point)
        self._slow_memory = memory[1]
        self.max_tokens = max_tokens
        self._table: Floats = np.zeros((0, len(UNSEEN)))
        self._size = 0
        self._group_costs: Floats = np.zeros(0)
        """Fixed cost of a group in tokens (reading the prompt), for each row of the table."""
        self._prompt_tokens = np.zeros(0, np.int32)
        """Number of tokens that a prompt does not share with others; empty until they are given."""
        self._tokens = 0.0
        """Discounted number of tokens over all prompts; `_completed` is that of completed rollouts."""
        self._completed = 0.0
        self._grad_norm = GradNormModel()
        self.rewards = RewardModel()
        self.change_points = 0

    @property
    def population(self) -> Population:
        """The population model, which takes the features of prompts. Raise ValueError unless it is learned."""
        if not isinstance(self._rule, LearnedDrift):
            raise ValueError('features have no effect on plain counts: set estimates = "learned"')
        return self._rule.population

    def grow(self, count: int) -> None:
        """Make room for `count` more prompts. This takes O(1) per prompt in the long run."""
        size = self._size + count
        if size > len(self._table):
            table = np.empty((max(size, len(self._table) * 3 // 2), len(UNSEEN)))
            table[: self._size] = self._table[: self._size]
            self._table = table
            self._group_costs = np.concatenate([self._group_costs[: self._size], np.zeros(len(table) - self._size)])
        self._table[self._size : size] = UNSEEN
        self._group_costs[self._size : size] = 0
        self._size = size
        self._rule.grow(count)

    def reset(self, prompt: int) -> None:
        """Forget a prompt, so that its row can be used for another one."""
        self._table[prompt] = UNSEEN
        self._group_costs[prompt] = 0
        self._prompt_tokens[prompt : prompt + 1] = 0
        self.rewards.reset(prompt)
        self._rule.reset(prompt)

    def set_group_costs(self, first: int, costs: Floats) -> None:
        """Set the fixed costs per group of prompt `first` and those after it."""
        self._group_costs[first : first + len(costs)] = costs

    def set_prompt_tokens(self, prompts: Ints, tokens: Ints) -> None:
        self._prompt_tokens = with_room(self._prompt_tokens, self._size)
        self._prompt_tokens[prompts] = tokens

    def observe_group(
        self,
        prompt: int,
        *,
        successes: Sequence[bool],
        rewards: Sequence[float] | None,
        tokens: int,
        completed: int,
        version: int,
        entropies: Sequence[float] = (),
        grad_sq_norms: Sequence[GradNormObservation] = (),
    ) -> None:
        """Learn from a finished group. `successes` and `rewards` are those of the rollouts that say something about the
        pass rate; `rewards` is None if the estimator ignores them. For the others see `observe`."""
        if rewards is not None:
            self.rewards.observe(prompt, rewards, successes)
        won = sum(successes)
        self.observe(
            prompt,
            successes=won,
            failures=len(successes) - won,
            tokens=tokens,
            completed=completed,
            version=version,
            entropies=entropies,
        )
        if grad_sq_norms:
            self.observe_grad_sq_norms(prompt, grad_sq_norms)

    def observe(
        self,
        prompt: int,
        *,
        successes: int,
        failures: int,
        tokens: int,
        completed: int,
        version: int,
        entropies: Sequence[float] = (),
    ) -> None:
        """Count a finished group at policy `version`. `successes` and `failures` are its scored rollouts. `tokens` were
        generated in all its rollouts, including cancelled ones. `completed` of them ended with an end token or were
        truncated at `max_tokens`. `entropies` are those of the rollouts whose entropy is known."""
        row, rule = self._table[prompt].tolist(), self._rule
        age, cost = max(version - row[VERSION], 0.0), tokens / completed if completed else 0
        counts, changed = rule.update(prompt, row[COUNTS], version, age, successes, failures, cost)
        self.change_points += changed
        seen_s, seen_f = (0.0, 0.0) if changed else row[EVIDENCE]
        keep = exp(-age / self._slow_memory)
        spent, ended, *norms, measured, entropy = [keep * total for total in row[COST.start :]]
        self._table[prompt] = (
            *counts, max(version, row[VERSION]), row[GROUPS] + 1, seen_s + successes, seen_f + failures,
            spent + tokens, ended + completed, *norms, measured + len(entropies), entropy + sum(entropies),
        )  # fmt: skip
        self._tokens = rule.decayed_sum(self._tokens, tokens, GLOBAL_MEMORY)
        self._completed = rule.decayed_sum(self._completed, completed, GLOBAL_MEMORY)

    def observe_grad_sq_norms(self, prompt: int, group: Sequence[GradNormObservation]) -> None:
        """Count the squared gradient norms (finite, >= 0) of scored rollouts of one group."""
        row = self._table[prompt, NORMS]
        sums = row.tolist()
        for (success, tokens, _), grad_sq_norm in zip(group, self._grad_norm.observe(group), strict=True):
            first = 0 if success else 3
            sums[first] += 1
            sums[first + 1] += grad_sq_norm
            sums[first + 2] += tokens
        row[:] = sums

    def posterior(self, prompts: Ints, version: int) -> Posterior:
        """Return the posterior of the pass rates [len(prompts)] as seen from policy `version`."""
        age = np.maximum(version - self._table[prompts, VERSION], 0)
        return self._rule.posterior(prompts, self._table[prompts, COUNTS].T, version, age)

    def prior_of(self, prompts: Ints, version: int) -> Posterior:
        """Return the posterior that these prompts would have without outcomes of their own."""
        counts = np.zeros_like(self._table[prompts, COUNTS].T)
        return self._rule.posterior(prompts, counts, version, np.zeros(len(prompts)))

    def grad_sq_norms(self, prompts: Ints, cost: Floats | None = None) -> tuple[Floats, Floats]:
        """Return the mean squared gradient norms of an accepted and a rejected rollout, [len(prompts)] each, above 0.

        The mean of a class is shrunk to that of the prompt, which covers both classes relative to what their lengths
        predict. That of the prompt is shrunk to the prediction. Before any squared norm has been observed, both are the
        expected tokens, which the caller may give as `cost`.
        """
        cost = self.costs(prompts) if cost is None else cost
        own: Floats = np.full(len(prompts), self._grad_norm.shrinkage)
        seen = own.copy()
        predicted, sums = [], []
        for won, columns in ((True, SUCCESS_NORMS), (False, FAILURE_NORMS)):
            count, grad_sq_norm, length = self._table[prompts, columns].T
            typical = self._grad_norm.line(won).mean((SHRINK_COST * cost + length) / (SHRINK_COST + count))
            seen += count
            own += grad_sq_norm / typical
            predicted.append(typical)
            sums.append((count, grad_sq_norm))
        ratio = own / seen
        success, failure = (
            (SHRINK_NORM * ratio * typical + grad_sq_norm) / (SHRINK_NORM + count)
            for typical, (count, grad_sq_norm) in zip(predicted, sums, strict=True)
        )
        return success, failure

    def totals(self, prompts: Ints) -> tuple[Floats, Floats, Floats]:
        """Return the discounted numbers of rollouts and of squared norms, and their sum, [len(prompts)] each."""
        norms, total, _ = (self._table[prompts, SUCCESS_NORMS] + self._table[prompts, FAILURE_NORMS]).T
        return self._table[prompts, COST][:, 1], norms, total

    def entropies(self, prompts: Ints) -> Floats:
        """Return the mean entropy of a prompt's rollouts in nats per token [len(prompts)], NaN where none is known."""
        measured, entropy = self._table[prompts, ENTROPY].T
        mean: Floats = np.full(len(prompts), np.nan)
        np.divide(entropy, measured, out=mean, where=measured > 0)
        return mean

    @property
    def knows_costs(self) -> bool:
        return self._completed > 0

    def costs(self, prompts: Ints) -> Floats:
        """Return the expected tokens of a rollout [len(prompts)], positive, shrunk to the mean over prompts.

        The estimate is tokens over completed rollouts. So a cancelled rollout counts as right-censored (maximum
        likelihood for exponential lengths), and one that is truncated at `max_tokens` as complete, because that is what
        it costs. Before any rollout has been completed, the estimate is half of `max_tokens`, or 1 if that is None.
        """
        if self._completed > 0:
            mean = max(self._tokens / self._completed, 1.0)
        else:
            mean = self.max_tokens / 2 if self.max_tokens else 1.0
        predicted, weight = self._rule.cost_prior(prompts) or (mean, SHRINK_COST)
        tokens, completed = self._table[prompts, COST].T
        cost: Floats = (weight * predicted + tokens) / (weight + completed)
        return np.minimum(cost, self.max_tokens or np.inf)

    def group_costs(self, prompts: Ints) -> Floats:
        """Return the fixed cost of a group in tokens, which it takes before its first rollout [len(prompts)]."""
        return np.asarray(self._group_costs[prompts])

    def prompt_tokens(self, prompts: Ints) -> Floats:
        """Return the number of tokens that each prompt does not share with others [len(prompts)]; 0 if not given."""
        self._prompt_tokens = with_room(self._prompt_tokens, self._size if len(self._prompt_tokens) else 0)
        return self._prompt_tokens[prompts].astype(np.float64) if len(self._prompt_tokens) else np.zeros(len(prompts))

    def groups(self, prompts: Ints) -> Ints:
        """Return the number of counted groups [len(prompts)]."""
        return np.asarray(self._table[prompts, GROUPS], np.int64)

    def evidence(self, prompt: int) -> tuple[int, int]:
        """Return the numbers of (successes, failures), without discount, since the prompt was added, reset or retired,
        or its rate changed."""
        successes, failures = self._table[prompt, EVIDENCE].tolist()
        return int(successes), int(failures)

    def forget_evidence(self, prompt: int) -> None:
        """Forget the evidence of a retired prompt, so that it starts a new confidence sequence when it comes back."""
        self._table[prompt, EVIDENCE] = 0

    def state_dict(self) -> dict[str, Any]:
        return {
            "columns": len(UNSEEN),
            "table": to_bytes(self._table[: self._size], "<f8"),
            "mean_cost": [self._tokens, self._completed],
            "energy": self._grad_norm.state_dict(),
            "prior": self.prior.state_dict(),
            "rewards": self.rewards.state_dict(),
            "change_points": self.change_points,
            "visit_costs": to_bytes(self._group_costs[: self._size], "<f8"),
            "prompt_tokens": pack(self._prompt_tokens[: self._size]),
            **self._rule.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a saved state. Raise ValueError if it holds another number of prompts."""
        self._table = stored_table(state, self._size, len(UNSEEN))
        self._tokens, self._completed = state["mean_cost"]
        self._grad_norm.load_state_dict(state["energy"])
        self.prior.load_state_dict(state["prior"])
        self.rewards.load_state_dict(state.get("rewards") or RewardModel().state_dict())
        self.change_points = state["change_points"]
        costs = state.get("visit_costs", to_bytes(self._group_costs[: self._size], "<f8"))
        self._group_costs = from_bytes(costs, "<f8")
        if "prompt_tokens" in state:
            self._prompt_tokens = unpack(state["prompt_tokens"])
        self._rule.load_state_dict(state)
