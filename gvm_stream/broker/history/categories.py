"""Each category's share of the rollouts, beside its share of the prompts and its held-out score."""

from __future__ import annotations

from collections import Counter, defaultdict
from functools import cached_property
from typing import Any

from gvm_stream.allocator.types import PromptId
from gvm_stream.broker.evaluation.heldout_rounds import EvalRound
from gvm_stream.config import DataSection
from gvm_stream.stream.report.schema import CategoryReport
from gvm_stream.tasks.data.prompts import PromptSet, set_of

MAX_SHOWN = 64
"""Number of categories that are followed. Those with the most training prompts come first."""


class CategoryShares:
    """A category is a training set, or a value of a label column. A prompt can be in several."""

    def __init__(self, prompts: PromptSet | None, data: DataSection) -> None:
        self._prompts = prompts or PromptSet(train=(), heldout=(), bad_rows=(), end_tokens=())
        self._columns = data.label_columns or self._prompts.categories
        self._total = 0
        self._rollouts: Counter[str] = Counter()
        self._heldout: dict[str, tuple[float, float]] = {}
        """Accuracy and its standard error in the last complete evaluation."""
        self._before: dict[str, float] = {}
        self._rewards: dict[str, tuple[float | None, float, float | None]] = {}
        """Mean reward before training, and that of the last complete evaluation with its standard error."""

    def sampled(self, position: int) -> None:
        """Count a scored rollout of the training prompt at this position."""
        if sizes := self._sizes:
            prompt = self._prompts.train[position]
            self._total += 1
            self._rollouts.update(name for name in self._names(prompt.id, prompt.labels) if name in sizes)

    def evaluated(self, result: EvalRound) -> None:
        if not result.complete or len(result.prompts) < len(result.rewards):
            return
        parts: dict[str, EvalRound] = defaultdict(lambda: EvalRound(result.step, result.version, 0, 0, []))
        for prompt, reward, success in zip(result.prompts, result.rewards, result.accepted, strict=True):
            for name in self._names(prompt, self._prompts.heldout_labels.get(prompt, ())):
                parts[name].add(prompt, reward, success=success)
        self._heldout = {name: (one.accuracy, one.standard_error) for name, one in parts.items() if name in self._sizes}
        before = {name: one[0] for name, one in self._rewards.items()}
        self._rewards = {
            name: (before.get(name) if result.step else one.reward, one.reward, one.reward_standard_error)
            for name, one in parts.items()
            if name in self._sizes
        }
        if result.step == 0:
            self._before = {name: accuracy for name, (accuracy, _) in self._heldout.items()}

    def table(self, *, superseded: bool = False) -> dict[str, CategoryReport]:
        """Return the rows by category, without the accuracies before training if these are `superseded`."""
        rows: dict[str, CategoryReport] = {}
        for name, size in self._sizes.items():
            accuracy, error = self._heldout.get(name, (None, None))
            reward_before, reward, reward_error = self._rewards.get(name, (None, None, None))
            rows[name] = {
                "prompt_share": size / len(self._prompts.train),
                "rollout_share": self._rollouts[name] / self._total if self._total else None,
                "accuracy": accuracy,
                "standard_error": error,
                "accuracy_before": None if superseded else self._before.get(name),
                "reward": reward,
                "reward_standard_error": reward_error,
                "reward_before": None if superseded else reward_before,
            }
        return rows

    def state_dict(self) -> dict[str, Any]:
        heldout = {name: list(pair) for name, pair in self._heldout.items()}
        return {
            "total": self._total,
            "rollouts": dict(self._rollouts),
            "heldout": heldout,
            "before": dict(self._before),
            "rewards": {name: list(one) for name, one in self._rewards.items()},
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._total, self._rollouts = state.get("total", 0), Counter(state.get("rollouts", {}))
        self._heldout = {name: tuple(pair) for name, pair in state.get("heldout", {}).items()}
        self._before = dict(state.get("before", {}))
        self._rewards = {name: tuple(one) for name, one in state.get("rewards", {}).items()}

    @cached_property
    def _sizes(self) -> dict[str, int]:
        sizes = Counter(name for prompt in self._prompts.train for name in self._names(prompt.id, prompt.labels))
        return dict(sorted(sizes.most_common(MAX_SHOWN)))

    def _names(self, prompt: PromptId, labels: tuple[str | None, ...]) -> list[str]:
        names = [f"{column}: {label}" for column, label in zip(self._columns, labels, strict=False) if label]
        return [*names, f"set {name}"] if (name := set_of(prompt) or self._prompts.unnamed_set) else names
