"""The interface of a policy's stopping rule, and the unbiased estimates that follow from its sample paths."""

from __future__ import annotations

from functools import cached_property
from math import comb

import msgspec

Counts = tuple[int, int]
"""Numbers of (successes, failures)."""


class StoppingRule(msgspec.Struct, frozen=True, dict=True):
    """Base class of rules that sample a group in rounds, and may stop between rounds depending on the counts.

    Example:

    ```python
    from gvm_stream.allocator import StoppingRule

    class FirstSuccess(StoppingRule, frozen=True, tag="first_success"):
        def enough(self, counts):
            return counts[0] > 0

    assert FirstSuccess(round_size=4, max_rounds=8).stops((1, 3))
    ```

    Subclasses define `enough`, and have a tag of their own, by which `msgspec.convert(data, Rule | PosteriorRule)`
    tells them apart.

    Args:
        round_size: Number of rollouts in a round.
        max_rounds: Largest number of rounds.

    Raises:
        ValueError: For sizes below 1.
    """

    round_size: int
    max_rounds: int

    def __post_init__(self) -> None:
        if self.round_size < 1 or self.max_rounds < 1:
            raise ValueError(f"{self} needs at least one round of at least one rollout")

    def enough(self, counts: Counts) -> bool:
        """Return True if no further round is wanted after these counts. The result must depend only on the counts and
        on the rule's fields, which are fixed before the first rollout: the estimates below rely on this.

        Args:
            counts: Numbers of (successes, failures) so far.
        """
        raise NotImplementedError

    def stops(self, counts: Counts) -> bool:
        """Return True if sampling ends with these counts at the end of a round.

        Args:
            counts: Numbers of (successes, failures) so far.
        """
        return sum(counts) >= self.round_size * self.max_rounds or self.enough(counts)

    @cached_property
    def ends(self) -> dict[Counts, int]:
        """Maps the counts at which sampling can end to the number of sample paths that lead there."""
        return self._count_paths(())

    def q_hat(self, counts: Counts) -> float:
        """Return an unbiased estimate of p(1-p).

        Args:
            counts: Final numbers of (successes, failures).

        Raises:
            KeyError: If the rule cannot end with these counts.
            ValueError: If the rule can end with a single rollout, because the estimate needs two.
        """
        return self._begin_with_both.get(counts, 0) / self.ends[counts]

    def p_hat(self, counts: Counts) -> float:
        """Return an unbiased estimate of p.

        Args:
            counts: Final numbers of (successes, failures).

        Raises:
            KeyError: If the rule cannot end with these counts.
        """
        return self._begin_with_success.get(counts, 0) / self.ends[counts]

    @cached_property
    def _begin_with_success(self) -> dict[Counts, int]:
        return self._count_paths((1,))

    @cached_property
    def _begin_with_both(self) -> dict[Counts, int]:
        if any(s + f < 2 for s, f in self.ends):
            raise ValueError(f"{self} can end with a single rollout; an estimate of p(1-p) takes at least 2 rollouts")
        return self._count_paths((1, 0))

    def _count_paths(self, forced: tuple[int, ...]) -> dict[Counts, int]:
        """Map the counts at which sampling can end to the number of paths there whose first draws are `forced` (1 for a
        success, 0 for a failure). Python integers keep the numbers exact."""
        going: dict[Counts, int] = {(0, 0): 1}
        ends: dict[Counts, int] = {}
        for _ in range(self.max_rounds):
            fixed, forced = forced[: self.round_size], forced[self.round_size :]
            won, free = sum(fixed), self.round_size - len(fixed)
            ways = [comb(free, j) for j in range(free + 1)]
            reached: dict[Counts, int] = {}
            for (s, f), paths in going.items():
                for j, way in enumerate(ways, start=won):
                    counts = (s + j, f + self.round_size - j)
                    reached[counts] = reached.get(counts, 0) + paths * way
            going = {}
            for counts, paths in reached.items():
                (ends if self.stops(counts) else going)[counts] = paths
        return ends
