"""Each category's share of the tokens beside its share of the prompts, with its pass rate and its held-out score."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from functools import cached_property
from statistics import fmean
from typing import Any, NamedTuple

import msgspec
import numpy as np

from gvm_stream.allocator.selection.states import STATES, prompt_states
from gvm_stream.allocator.statistics.grades import Grades
from gvm_stream.allocator.statistics.posterior import Posterior
from gvm_stream.allocator.types import PromptId, Scored
from gvm_stream.broker.evaluation.heldout_rounds import EvalRound
from gvm_stream.config import DataSection
from gvm_stream.stream.report.schema import CategoryReport
from gvm_stream.tasks.data.prompts import PromptSet, set_of

MAX_FOLLOWED = 1024
"""Number of categories that are followed. Those with the most training prompts come first."""
MAX_EXPORTED = 64
"""Number of categories that have metrics. A stored state that names no limit has followed only these."""
MIN_ROLLOUTS = 30
"""Number of rollouts from which a category has a state. So many failures make a pass rate of 0.1 unlikely."""


class Category(NamedTuple):
    column: str | None
    """None for a training set."""
    value: str

    @property
    def name(self) -> str:
        return f"set {self.value}" if self.column is None else f"{self.column}: {self.value}"


class RolloutSums(msgspec.Struct):
    """Sums over scored training rollouts."""

    rollouts: int = 0
    tokens: int = 0
    successes: int = 0
    reward: float = 0.0

    def add(self, outcome: Scored) -> None:
        self.rollouts += 1
        self.tokens += outcome.tokens
        self.successes += outcome.accepted
        self.reward += outcome.reward

    def state(self, within: float) -> str | None:
        """Judge the rollouts like those of one prompt whose graded rewards have the variance `within`."""
        if self.rollouts < MIN_ROLLOUTS:
            return None
        seen = Posterior.exactly(np.array([self.successes / self.rollouts]))
        grades = Grades(gap=np.ones(1), within=np.array([within]))
        return STATES[int(prompt_states(seen, np.array([self.rollouts]), grades)[0])]


class CategoryShares:
    """A category is a training set, or a value of a label column. A prompt can be in several."""

    def __init__(self, prompts: PromptSet | None, data: DataSection) -> None:
        self._prompts = prompts or PromptSet(train=(), heldout=(), bad_rows=(), end_tokens=())
        self._columns = data.label_columns or self._prompts.categories
        self._limit = MAX_FOLLOWED
        self._total = 0
        self._rollouts: Counter[str] = Counter()
        self._tokens = 0
        self._outcomes: dict[str, RolloutSums] = defaultdict(RolloutSums)
        """Like `_tokens`, they lack the rollouts of a stored state that has only counted them."""
        self._heldout: dict[str, tuple[float, float]] = {}
        """Accuracy and its standard error in the last complete evaluation."""
        self._before: dict[str, float] = {}
        self._rewards: dict[str, tuple[float | None, float, float | None]] = {}
        """Mean reward before training, and that of the last complete evaluation with its standard error."""

    def sampled(self, position: int, outcome: Scored) -> None:
        """Count a scored rollout of the training prompt at this position."""
        if not self._sizes:
            return
        self._total += 1
        self._tokens += outcome.tokens
        for category in self._of_position(position):
            self._rollouts[category.name] += 1
            self._outcomes[category.name].add(outcome)

    def evaluated(self, result: EvalRound) -> None:
        if not result.complete or len(result.prompts) < len(result.rewards):
            return
        parts: dict[str, EvalRound] = defaultdict(lambda: EvalRound(result.step, result.version, 0, 0, []))
        for prompt, reward, success in zip(result.prompts, result.rewards, result.accepted, strict=True):
            for category in self._followed(prompt, self._prompts.heldout_labels.get(prompt, ())):
                parts[category.name].add(prompt, reward, success=success)
        self._heldout = {name: (one.accuracy, one.standard_error) for name, one in parts.items()}
        before = {name: one[0] for name, one in self._rewards.items()}
        self._rewards = {
            name: (before.get(name) if result.step else one.reward, one.reward, one.reward_standard_error)
            for name, one in parts.items()
        }
        if result.step == 0:
            self._before = {name: accuracy for name, (accuracy, _) in self._heldout.items()}

    def table(
        self, *, superseded: bool = False, within: Mapping[int, float] | None = None, most: int | None = None
    ) -> dict[str, CategoryReport]:
        """Return the rows of the `most` largest categories, without the accuracies before training if these are
        `superseded`. With graded rewards, `within` has the `Grades.within` of the sampled prompts by position."""
        variances: dict[Category, list[float]] = defaultdict(list)
        for position, variance in (within or {}).items():
            for category in self._of_position(position):
                variances[category].append(variance)
        rows: dict[str, CategoryReport] = {}
        for category, size in sorted(self._sizes.most_common(most), key=lambda pair: pair[0].name):
            name = category.name
            seen = self._outcomes.get(name, RolloutSums())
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
                "column": category.column,
                "token_share": seen.tokens / self._tokens if self._tokens else None,
                "rollouts": seen.rollouts,
                "pass_rate": seen.successes / seen.rollouts if seen.rollouts else None,
                "training_reward": seen.reward / seen.rollouts if seen.rollouts else None,
                "state": seen.state(fmean(variances.get(category, [0.0]))),
            }
        return rows

    def state_dict(self) -> dict[str, Any]:
        heldout = {name: list(pair) for name, pair in self._heldout.items()}
        return {
            "limit": self._limit,
            "total": self._total,
            "rollouts": dict(self._rollouts),
            "tokens": self._tokens,
            "outcomes": msgspec.to_builtins(dict(self._outcomes)),
            "heldout": heldout,
            "before": dict(self._before),
            "rewards": {name: list(one) for name, one in self._rewards.items()},
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._total, self._rollouts = state.get("total", 0), Counter(state.get("rollouts", {}))
        self._limit = state.get("limit", MAX_EXPORTED if self._total else MAX_FOLLOWED)
        vars(self).pop("_sizes", None)
        self._tokens = state.get("tokens", 0)
        self._outcomes = defaultdict(RolloutSums, msgspec.convert(state.get("outcomes", {}), dict[str, RolloutSums]))
        self._heldout = {name: tuple(pair) for name, pair in state.get("heldout", {}).items()}
        self._before = dict(state.get("before", {}))
        self._rewards = {name: tuple(one) for name, one in state.get("rewards", {}).items()}

    @cached_property
    def _sizes(self) -> Counter[Category]:
        """Number of training prompts of each followed category."""
        sizes = Counter(one for prompt in self._prompts.train for one in self._categories(prompt.id, prompt.labels))
        return Counter(dict(sizes.most_common(self._limit)))

    def _of_position(self, position: int) -> list[Category]:
        prompt = self._prompts.train[position]
        return self._followed(prompt.id, prompt.labels)

    def _followed(self, prompt: PromptId, labels: tuple[str | None, ...]) -> list[Category]:
        return [category for category in self._categories(prompt, labels) if category in self._sizes]

    def _categories(self, prompt: PromptId, labels: tuple[str | None, ...]) -> list[Category]:
        found = [Category(column, label) for column, label in zip(self._columns, labels, strict=False) if label]
        return [*found, Category(None, name)] if (name := set_of(prompt) or self._prompts.unnamed_set) else found
