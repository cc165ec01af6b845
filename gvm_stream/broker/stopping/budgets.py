"""Early stopping: whether a run has used up a budget, or reached its target, before `run.steps`."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from gvm_stream.config import BUDGETS, RunSection
from gvm_stream.stream.report.heldout_scores import target_score, valid_evaluations
from gvm_stream.stream.report.migrate import success_guessed

ALL_DONE = "all batches are done"
"""Why a run has ended after `run.steps`."""


def trained_tokens(report: Mapping[str, Any]) -> list[int]:
    """Return the number of tokens in the learner's passes for each batch. Older reports have 0."""
    return [row["stats"].get("computed_tokens", 0) for row in report["history"]["steps"]]


class Spent(NamedTuple):
    """What a run has used so far."""

    tokens: int
    seconds: float
    epochs: float
    accuracy: float
    """Highest held-out score so far, as `heldout_scores.target_score` gives it."""
    judge_calls: int = 0
    judge_tokens: int = 0
    trained_tokens: int = 0

    @classmethod
    def of_report(cls, report: Mapping[str, Any]) -> Spent:
        tokens, evaluations = report["tokens"], valid_evaluations(report)
        accuracy = target_score(
            [(row["accuracy"], row.get("reward")) for row in evaluations], guessed=success_guessed(report)
        )
        calls, judged = (report.get("judge", {}).get(name, 0) for name in ("calls", "tokens"))
        generated = tokens["generated"] - tokens["evaluation"]
        trained = sum(trained_tokens(report))
        return cls(generated, report["seconds"], report.get("epochs", 0.0), accuracy, calls, judged, trained)

    def by_budget(self) -> dict[str, float]:
        """Return the amount used of each of the `BUDGETS`."""
        *amounts, trained = self
        return dict(zip(BUDGETS, (*amounts, self.tokens + trained), strict=True))

    def reached(self, run: RunSection) -> str:
        """Return which budget or target is reached, or an empty string."""
        limits = ((key, getattr(run, key), spent) for key, spent in self.by_budget().items())
        return next((f"run.{key} = {limit:.12g} is reached" for key, limit, spent in limits if 0 < limit <= spent), "")

    def expected_steps(self, run: RunSection, steps: int, start_s: float = 0.0) -> int:
        """Return after how many batches the run will end at its pace so far, given that it has made `steps`. `start_s`
        is the time that went into its start, and not into batches."""
        ends = []
        for key, spent in self.by_budget().items():
            limit, start = getattr(run, key), start_s if key == "max_seconds" else 0
            if limit and spent > start and key != "target_accuracy":
                ends.append(math.ceil(round(steps * (limit - start) / (spent - start), 6)))
        return min([run.steps, *(max(end, steps + 1) for end in ends if steps)])
