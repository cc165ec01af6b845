"""Any policy but `adaptive` behind the calls of `BatchAllocator`, with the methods of `AdaptiveBatches`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Any

import numpy as np

from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.budget import Rollouts
from gvm_stream.allocator.open_group import PlannedGroup
from gvm_stream.allocator.published.coefficients import of_planned_group
from gvm_stream.allocator.published.planner import PolicyPlanner
from gvm_stream.allocator.published.selectors import WeightedDraw
from gvm_stream.allocator.selection.draw import CALL_STREAM, Selection
from gvm_stream.allocator.types import Scored, Unscorable

RECENT = 512
"""Number of most recently requested prompts over which the budget is averaged when `sizes` gets only a few."""


class PolicyBatches:
    """Prompts are positions. Sizes are planned anew in every call, and no plan is kept."""

    def __init__(self, planner: PolicyPlanner) -> None:
        self._planner = planner
        self._recent: list[int] = []
        """The prompts that `sizes` was recently asked for, the newest first."""
        self._offered: list[int] = []
        """The most recent candidates, against which `select` without a count ranks new ones."""
        self._weights: dict[int, float] = {}
        """Importance weight of each prompt from when it was last selected; only with `unbiased`."""
        self._draws = 0

    def candidates_for(self, count: int) -> int:
        return self._planner.selector.candidates_for(count)

    def select(self, asked: Ints, count: int | None, strata: Ints, version: int) -> Ints:
        planner, selector = self._planner, self._planner.selector
        if not isinstance(selector, WeightedDraw):
            return np.arange(len(asked))[:count]
        self._draws += 1
        rng = planner.rng(self._draws, CALL_STREAM)
        if count is None:
            self._offered = (asked.tolist() + self._offered)[: max(RECENT, len(asked))]
            drawn = selector.thin(planner.prompt_stats(np.array(self._offered), version, rng), len(asked))
        else:
            drawn = selector.select(planner.prompt_stats(asked, version, rng), count, strata)
        if selector.elimination.unbiased:
            self._weights.update(zip(asked[drawn.indices].tolist(), drawn.weights.tolist(), strict=True))
        return drawn.indices

    def sizes(self, asked: list[int], total: int | None, version: int) -> Ints:
        if total is not None:
            planned = self._plan(asked, version, Rollouts(rollouts=total / len(asked)))
            return np.array([group.rollouts for group in planned])
        newest_first = dict.fromkeys(asked + self._recent)
        self._recent = list(islice(newest_first, max(RECENT, len(set(asked)))))
        size_of = {group.prompt: group.rollouts for group in self._plan(self._recent, version)}
        return np.array([size_of[prompt] for prompt in asked])

    def commit(self, groups: Mapping[int, Sequence[Scored | Unscorable]], version: int) -> list[tuple[float, Floats]]:
        planner, weighted = self._planner, []
        weights = planner.prompt_stats(np.array([*groups]), version).weight * self._selection_weights([*groups])
        for (prompt, outcomes), weight in zip(groups.items(), weights.tolist(), strict=True):
            scored = [outcome for outcome in outcomes if isinstance(outcome, Scored)]
            rewards, successes = [one.reward for one in scored], [one.accepted for one in scored]
            norms = [(one.accepted, one.tokens, one.grad_sq_norm) for one in scored if one.grad_sq_norm is not None]
            planner.estimates.observe_group(  # unlike in `closing.learn`, lengths count without a verdict too
                prompt,
                successes=successes,
                rewards=rewards,
                tokens=sum(outcome.tokens for outcome in outcomes),
                completed=len(outcomes),
                version=version,
                grad_sq_norms=norms,
            )
            estimator, keep = planner.settings.coefficient, planner.settings.keep
            coefficients = of_planned_group(estimator, keep, np.array(rewards), np.array(successes, bool))
            weighted.append((weight, coefficients))
        return weighted

    def state_dict(self) -> dict[str, Any]:
        selection = {
            "selector": self._planner.selector.state_dict() or None,
            "draws": self._draws,
            "offered": list(self._offered),
            "weights": list(self._weights.items()),
        }
        return {"recent": list(self._recent), "selection": selection}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._recent = list(state["recent"])
        saved, selector = state.get("selection"), self._planner.selector
        if saved and saved["selector"] and self._planner.capabilities.draws_prompts:
            selector.load_state_dict(saved["selector"])
            self._draws, self._offered = saved["draws"], list(saved["offered"])
            self._weights = dict(saved["weights"]) if selector.elimination.unbiased else {}

    def _selection_weights(self, prompts: list[int]) -> Floats:
        return np.array([self._weights.get(prompt, 1.0) for prompt in prompts])

    def _plan(self, prompts: list[int], version: int, budget: Rollouts | None = None) -> list[PlannedGroup]:
        selection = None
        if self._weights:
            weights = self._selection_weights(prompts)
            selection = Selection(np.arange(len(prompts)), sampling_probs=1 / weights, weights=weights, controls=0)
        return self._planner.plan(prompts, step=version, version=version, budget=budget, selection=selection)
