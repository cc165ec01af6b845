"""Classes of a user, which a configuration names as module:Class."""

from __future__ import annotations

from gvm_stream.allocator import Policy
from gvm_stream.verify.verdict import VerdictScored, Verifier


class ByVariance(Policy, frozen=True, kw_only=True):
    power: float = 1.0

    def values(self, view):
        return view.variance() ** self.power


class LastWord(Verifier, frozen=True):
    prize: float = 1.0

    def verify(self, item):
        return VerdictScored(self.prize * (item.response.rpartition("####")[2].strip() == item.answer))


class Careless(Verifier, frozen=True):
    def verify(self, item):
        return 1.0


def by_level(prompt: str, completion: str, level: int) -> float:
    return float(completion == prompt * level)
