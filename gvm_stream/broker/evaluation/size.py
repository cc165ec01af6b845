"""Fits the number of held-out prompts to `run.max_seconds`, by the measured time of the first evaluation.

The time of a reward, a tool or an environment is not known before the run. So the first evaluation begins with a few
prompts, and takes more for as long as they fit. All later evaluations have the prompts that it has ended with.
"""

from __future__ import annotations

import msgspec

from gvm_stream.config import Config

FIRST = 32
"""Number of prompts of each held-out set that are evaluated whatever they take."""
FIRST_GROWTH = 4
"""Greatest factor after the first prompts. Their time is counted from the first verdict on, so that it does not include
the start of the reward, and it is too short if all were judged at once."""
SHARE = 1 / 8
"""Share of `run.max_seconds` for the first evaluation. The last one takes as much."""


class EvaluationSize(msgspec.Struct):
    prompts: int = 0
    """Number of prompts of each held-out set; 0 for `eval.prompts`."""
    growing: bool = False
    measured: int = 0
    """Number of prompts that had their verdicts before the present ones were added."""
    began: float | None = None
    """Time of the first verdict."""
    grown: float = 0.0
    """Time at which the present prompts were added."""

    @classmethod
    def at_start(cls, config: Config) -> EvaluationSize:
        fitted = config.eval.fit_to_time and config.run.max_seconds and config.eval.prompts > FIRST
        return cls(FIRST, growing=True) if fitted else cls()

    def see_verdict(self, seconds: float) -> None:
        if self.growing and self.began is None:
            self.began = self.grown = seconds

    def grow(self, config: Config, seconds: float, available: int) -> None:
        """Double the size as often as fits, now that all prompts so far have their verdicts. `available` is the size of
        the largest held-out set."""
        each = (seconds - self.grown) / (self.prompts - self.measured)
        left = SHARE * config.run.max_seconds - (seconds - (self.began or 0.0))
        whole = min(config.eval.prompts, available)
        size, most = self.prompts, whole if self.measured else min(whole, FIRST_GROWTH * FIRST)
        while size < most and (min(2 * size, most) - self.prompts) * each <= left:
            size = min(2 * size, most)
        self.growing = size > self.prompts
        self.measured, self.grown = self.prompts, seconds
        self.prompts = size if self.growing or size < whole else 0
