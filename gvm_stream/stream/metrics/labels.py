"""Values of metric labels that several processes use. Each is a closed set."""

from typing import Literal

Reason = Literal[
    "learner",
    "first_weights",
    "producer",
    "return",
    "loading",
    "owed",
    "evaluation",
    "rollouts",
    "reward",
    "training",
    "checkpoint",
    "goodbye",
    "disk",
]
"""Reasons for which a run can wait."""

SkipCause = Literal["no_signal", "not_finite", "mismatch", "zero_gradient"]
"""Why the learner skips a batch."""
