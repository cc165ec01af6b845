"""The interface of prompt selection, with its two simple forms: the order of the epoch, and the policy's own pick."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.budget import AnyBudget, divided
from gvm_stream.allocator.policies import Policy, PromptStats
from gvm_stream.allocator.prompts import Prompts
from gvm_stream.allocator.published.elimination import STATES, Elimination

SAMPLE = 512
"""Size of the sample of prompts from which the number of prompts per batch is decided. With a million prompts, reading
all of them would take longer than planning."""
SELECTION_STREAM, COUNT_STREAM = 1, 4
"""Numbers of the random streams of a batch, for selecting its prompts and for deciding their number."""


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
    shadow_share: float
    """Share of the prompts to draw uniformly, as controls."""
    exclude: frozenset[int] = frozenset()
    """Prompts that the batch has already."""

    def next(self, count: int) -> list[int]:
        return self.prompts.next(count, self.version, self.busy, self.exclude)


class Selection(NamedTuple):
    """The selected candidates. Arrays are [B]."""

    indices: Ints
    sampling_probs: Floats
    """Inclusion probability, divided by that of a uniform draw from the same stratum."""
    weights: Floats
    """Importance weights: 1 / `sampling_probs` with `unbiased`, otherwise 1."""
    shadows: int
    """Number of leading entries that were drawn uniformly, as control groups. Their importance weight is 1."""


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
        self.skipped_tokens = dict.fromkeys(STATES, 0.0)
        """Expected tokens of the groups that skipped candidates would have had, by the state of the prompt."""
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

    def expect(self, stats: PromptStats, odds: Floats | None = None) -> None:
        """Initialise the size of the candidate pool from a sample of prompts."""

    @property
    def has_skipped(self) -> bool:
        return any(self.skipped_tokens.values())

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
