"""Groups, rollouts and tokens by the pass rate that was predicted for the prompt."""

from __future__ import annotations

import msgspec

from gvm_stream.allocator.types import ClosedGroup

BINS = 10


class Bin(msgspec.Struct):
    """Sums over the groups in one range of expected pass rates."""

    groups: int = msgspec.field(default=0, name="visits")
    rollouts: int = 0
    tokens: int = 0
    accepted: int = 0


class ByAcceptance(msgspec.Struct):
    """Sums over groups by the pass rate that was expected before them; part of the saved state. Shadow-uniform
    groups are left out, because their size is not decided by the policy."""

    bins: list[Bin] = msgspec.field(default_factory=lambda: [Bin() for _ in range(BINS)])

    def observe(self, group: ClosedGroup, tokens: int) -> None:
        """Add a group that has ended. `tokens` is the number of all tokens spent on it."""
        if group.shadow:
            return
        a, b = group.prior
        found = self.bins[min(int(a / (a + b) * BINS), BINS - 1)]
        found.groups += 1
        found.rollouts += group.successes + group.failures
        found.tokens += tokens
        found.accepted += group.successes

    def table(self) -> list[dict[str, float]]:
        """Return one row for each range of pass rates, for report.json."""
        return [{"low": i / BINS, "high": (i + 1) / BINS, **msgspec.to_builtins(b)} for i, b in enumerate(self.bins)]
