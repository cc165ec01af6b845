"""Calibration of the estimates: predicted against observed pass rates."""

from __future__ import annotations

import msgspec

from gvm_stream.allocator.types import ClosedGroup

BINS = 10


def _zeros() -> list[float]:
    return [0.0] * BINS


class Calibration(msgspec.Struct):
    """Sums over rollouts, binned by the pass rate that was predicted before their group was sampled."""

    rollouts: list[float] = msgspec.field(default_factory=_zeros)
    expected: list[float] = msgspec.field(default_factory=_zeros)
    accepted: list[float] = msgspec.field(default_factory=_zeros)

    def observe(self, group: ClosedGroup, first_round: int) -> None:
        """Add a group. If it had a stopping rule, only the rollouts of its first round are an unbiased sample."""
        rate = group.prior[0] / sum(group.prior)
        i = min(int(rate * BINS), BINS - 1)
        n = min(len(group.members), first_round)
        accepted = group.successes - sum([member.accepted for member in group.members[n:]])
        self.rollouts[i] += n
        self.expected[i] += n * rate
        self.accepted[i] += accepted

    def error(self) -> float | None:
        total = sum(self.rollouts)
        return sum(abs(e - a) for e, a in zip(self.expected, self.accepted, strict=True)) / total if total else None

    def table(self) -> list[dict[str, float]]:
        rows = zip(self.rollouts, self.expected, self.accepted, strict=True)
        return [{"rollouts": n, "expected": e / n, "observed": a / n} for n, e, a in rows if n]
