"""The ways in which a policy chooses prompts: in the order of the epoch, by its own pick, or by a weighted draw."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.budget import AnyBudget, divided
from gvm_stream.allocator.policies import Policy, PromptStats
from gvm_stream.allocator.prompts import Prompts
from gvm_stream.allocator.published.elimination import Elimination
from gvm_stream.allocator.selection.draw import SELECTION_STREAM, CandidateDraw, Selection

SAMPLE = 512
"""Size of the sample of prompts from which the number of prompts per batch is decided. With a million prompts, reading
all of them would take longer than planning."""
COUNT_STREAM = 4
"""Number of a batch's random stream for deciding the number of its prompts."""


class SelectionRequest(NamedTuple):
    """The inputs for selecting the prompts of one batch."""

    prompts: Prompts
    size: int
    """Number of prompts in the settings."""
    budget: AnyBudget
    """Budget of each of them."""
    version: int
    busy: Callable[[int], bool]
    """Whether a prompt has an open group."""
    stats: Callable[[Ints, int], PromptStats]
    """The statistics of some prompts, with the random stream of this number."""
    control_share: float
    """Share of the prompts to draw uniformly, as controls."""
    exclude: frozenset[int] = frozenset()
    """Prompts that the batch has already."""

    def next(self, count: int) -> list[int]:
        return self.prompts.next(count, self.version, self.busy, self.exclude)


class ChosenPrompts(NamedTuple):
    positions: list[int]
    """Empty if no prompt can be sampled."""
    budget: AnyBudget | None = None
    """Budget of each prompt, if it is not that of the settings."""
    selection: Selection | None = None
    """Their sampling probabilities, if they were drawn."""


class PromptSelector:
    """Base class of selectors. It takes the next prompts of the epoch, as many as the policy asks for."""

    def __init__(self, policy: Policy) -> None:
        self._policy = policy
        self._sets_count = policy.capabilities().sets_prompt_count
        self.elimination = Elimination()
        """The policy whose thresholds say which prompts are solved or hopeless."""

    def choose(self, request: SelectionRequest) -> ChosenPrompts:
        """Return the prompts of a batch."""
        if not self._sets_count:
            return self._take(request, request.size)
        if not len(sample := request.prompts.coming(SAMPLE)):
            return self._take(request, request.size)._replace(budget=request.budget)
        stats = request.stats(sample, COUNT_STREAM)
        count, budget = self._policy.prompts_of_step(stats, request.budget, request.size)
        chosen = self._take(request, count)
        if 0 < len(chosen.positions) < count:
            budget = divided(budget, count / len(chosen.positions), stats.max_rollouts)
        return chosen._replace(budget=budget)

    def _take(self, request: SelectionRequest, count: int) -> ChosenPrompts:
        return ChosenPrompts(request.next(count))

    def candidates_for(self, count: int) -> int:
        """Return the number of candidates that selecting `count` prompts takes."""
        return count

    def expect(self, stats: PromptStats) -> None:
        """Size the candidate pool by a sample of prompts."""

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        pass


class PolicyPick(PromptSelector):
    """Takes the prompts that `Policy.select` picks from the whole pool, or those of the epoch if it picks none."""

    def choose(self, request: SelectionRequest) -> ChosenPrompts:
        usable = request.prompts.candidates(request.size, request.version, request.busy)
        if not len(usable):
            return ChosenPrompts([])
        picked = self._policy.select(request.stats(usable, SELECTION_STREAM), min(request.size, len(usable)))
        return super().choose(request) if picked is None else ChosenPrompts(picked.tolist())


class WeightedDraw(PromptSelector):
    """Draws from candidates in the order of the epoch, with the probabilities of `Elimination`."""

    def __init__(self, policy: Policy, draw: CandidateDraw) -> None:
        super().__init__(policy)
        if isinstance(inner := policy.unwrapped(), Elimination):
            self.elimination = inner
        self._draw = draw

    def _take(self, request: SelectionRequest, count: int) -> ChosenPrompts:
        candidates = np.array(request.next(self.candidates_for(count)), np.int64)
        if not len(candidates):
            return ChosenPrompts([])
        stats, (strata, shares) = request.stats(candidates, SELECTION_STREAM), request.prompts.strata.of(candidates)
        selection = self.select(stats, count, strata, shares, request.control_share)
        return ChosenPrompts(candidates[selection.indices].tolist(), selection=selection)

    def candidates_for(self, count: int) -> int:
        return self._draw.candidates_for(count)

    def expect(self, stats: PromptStats) -> None:
        if len(stats.prompts):
            self._draw.expect(self.elimination.chances(stats))

    def select(
        self, stats: PromptStats, count: int, strata: Ints, shares: Floats | None = None, control_share: float = 0.0
    ) -> Selection:
        """Draw `count` of the candidates in `stats`, as `CandidateDraw.select` does."""
        policy = self.elimination
        drawn = self._draw.select(
            lambda members: policy.chances(stats.take(members)), count, strata, shares, control_share, stats.rng
        )
        self._draw.count_skipped(drawn, policy.states(stats.posterior, stats.groups, stats.grades), stats.cost)
        undone = policy.unbiased & (drawn.indices >= drawn.controls)
        return drawn._replace(weights=np.where(undone, 1 / drawn.sampling_probs, 1.0))

    def thin(self, stats: PromptStats, offered: int) -> Selection:
        """Draw each of the first `offered` prompts in `stats` independently, with its sampling probability. The other
        prompts only serve to normalise these probabilities."""
        scores = self.elimination.chances(stats)
        indices = np.flatnonzero(stats.rng.random(offered) < scores[:offered])
        sampling_probs = scores[indices] / scores.mean()
        weights = np.where(self.elimination.unbiased, 1 / sampling_probs, 1.0)
        return Selection(indices, sampling_probs, weights, controls=0)

    def state_dict(self) -> dict[str, Any]:
        return self._draw.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._draw.load_state_dict(state)
