"""Reward history of a run: the means of the components, and whether they are used as the user may expect."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from gvm_stream.common.reward_signal import MAX_PARTS
from gvm_stream.config import Config, VerifierSection
from gvm_stream.config.verifier import MODEL_KINDS, used_kinds

GUESSED = (
    "the rewards are graded and do not say what a success is, so at least 0.5 counts as one (in the part for "
    "correctness, if one is named so): name the part in verifier.success, or set verifier.success_threshold"
)
COMPARED_LATE = (
    "a reward function compares responses, and got one at a time until that showed, so the first rewards and the "
    "first evaluation mean nothing: start again with verifier.group = true"
)


def warns_of_guess(settings: VerifierSection) -> bool:
    """Return False if the rewards come from a model, of which nobody expects a right or wrong."""
    return MODEL_KINDS.isdisjoint(used_kinds(settings))


def _trains_on_successes(config: Config) -> bool:
    advantage = config.learner.advantage
    return advantage == "raft" or (advantage == "allocated" and config.allocation.coefficient != "rloo")


class PartMeans(msgspec.Struct):
    sums: dict[str, tuple[float, int]] = {}
    failed: int = 0
    """Number of responses that made the reward fail. They have no parts, and have earned none."""

    def add(self, parts: Mapping[str, float], *, failed: bool = False) -> None:
        self.failed += failed
        for name, value in parts.items():
            if name in self.sums or len(self.sums) < MAX_PARTS:
                total, count = self.sums.get(name, (0.0, 0))
                self.sums[name] = total + value, count + 1

    def means(self) -> dict[str, float]:
        """A failed response lowers the mean of a reward, and leaves that of a penalty alone."""
        return {name: min(total / count, total / (count + self.failed)) for name, (total, count) in self.sums.items()}


class RewardHistory(msgspec.Struct):
    parts: dict[int, PartMeans] = {}
    """Means of the reward components, for each uncommitted batch."""
    guessed: bool = False
    unstated: bool = False
    """True if some outcomes came from a version that took every reward from 0.5 on for a success."""
    graded: bool = False
    """True if two successes or two failures had different rewards."""
    first: list[float | None] = msgspec.field(default_factory=lambda: [None, None])
    """First reward of a failure and of a success."""
    compared_late: bool = False
    """True if a function that compares responses has got single ones at first."""

    def observe(self, reward: float, *, success: bool, guessed: bool) -> None:
        self.guessed |= guessed
        if self.first[success] is None:
            self.first[success] = reward
        self.graded |= self.first[success] != reward

    def note(self, config: Config) -> str:
        """Return how successes are told, if that is a guess and not part of `problem`."""
        return GUESSED * (self.guessed and warns_of_guess(config.verifier) and not _trains_on_successes(config))

    def problem(self, config: Config) -> str:
        """Return what the user should know, as a sentence without its full stop, or an empty string."""
        advantage, coefficient = config.learner.advantage, config.allocation.coefficient
        problems = (
            [GUESSED] if self.guessed and warns_of_guess(config.verifier) and _trains_on_successes(config) else []
        )
        problems += [COMPARED_LATE] * self.compared_late
        if self.graded and _trains_on_successes(config):
            key = 'learner.advantage = "raft"' if advantage == "raft" else f'allocation.coefficient = "{coefficient}"'
            problems.append(
                f"{key} trains on all successes alike and ignores the size of graded rewards: to learn from it, use "
                '"rloo" with groups (allocation.rollouts_per_prompt = 4, allocation.min_rollouts = 2)'
            )
        options = config.learner.advantage_options
        with_baseline = advantage == "posterior" or (advantage, coefficient) == ("allocated", "rloo")
        if self.graded and with_baseline and options.get("failed", 1) != 1 and not options.get("graded"):
            problems.append(
                f"learner.advantage_options.failed = {options['failed']:g} can favour answers with a lower mean "
                "reward, since the rewards are graded: set learner.advantage_options.graded = true"
            )
        return "; ".join(problems)
