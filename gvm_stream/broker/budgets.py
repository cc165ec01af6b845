"""Early stopping: whether a run has used up a budget, or reached its target, before `run.steps`."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from gvm_stream.config import BUDGETS, RunSection
from gvm_stream.heldout_scores import success_guessed, target_score, valid_evaluations

ALL_DONE = "all batches are done"
"""Why a run has ended after `run.steps`."""


class Spent(NamedTuple):
    """Amount used of each budget, in the order of `BUDGETS`."""

    tokens: int
    seconds: float
    epochs: float
    accuracy: float
    """Highest held-out score so far, as `heldout_scores.target_score` gives it."""
    judge_calls: int = 0
    judge_tokens: int = 0

    @classmethod
    def of_report(cls, report: Mapping[str, Any]) -> Spent:
        tokens, evaluations = report["tokens"], valid_evaluations(report)
        accuracy = target_score(
            [(row["accuracy"], row.get("reward")) for row in evaluations], guessed=success_guessed(report)
        )
        judge = [report.get("judge", {}).get(name, 0) for name in ("calls", "tokens")]
        generated = tokens["generated"] - tokens["evaluation"]
        return cls(generated, report["seconds"], report.get("epochs", 0.0), accuracy, *judge)

    def reached(self, run: RunSection) -> str:
        """Return which budget or target is reached, or an empty string."""
        limits = ((key, getattr(run, key), spent) for key, spent in zip(BUDGETS, self, strict=True))
        return next((f"run.{key} = {limit:.12g} is reached" for key, limit, spent in limits if 0 < limit <= spent), "")

    def expected_steps(self, run: RunSection, steps: int, start_s: float = 0.0) -> int:
        """Return after how many batches the run will end at its pace so far, given that it has made `steps`. `start_s`
        is the time that went into its start, and not into batches."""
        limits = (run.max_generated_tokens, run.max_seconds, run.epochs, 0, run.max_judge_calls, run.max_judge_tokens)
        ends = [
            math.ceil(round(steps * (limit - start) / (spent - start), 6))
            for limit, spent, start in zip(limits, self, (0, start_s, 0, 0, 0, 0), strict=True)
            if limit and spent > start
        ]
        return min([run.steps, *(max(end, steps + 1) for end in ends if steps)])
