"""Adds the worked solution of a prompt to its group, by a rule of `estimators/demonstrations.py`."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from random import Random
from typing import TYPE_CHECKING

from msgspec.structs import replace

from gvm_stream.errors import ConfigError
from gvm_stream.estimators.base import group_of
from gvm_stream.estimators.demonstrations import DEMONSTRATIONS, Demonstrations
from gvm_stream.methods.base import Forward, LearnerMethod
from gvm_stream.sample import Sample, SampleGroup

if TYPE_CHECKING:
    from torch import Tensor


class DemonstrationsMethod(LearnerMethod):
    needs_solution = True

    @cached_property
    def rule(self) -> Demonstrations:
        try:
            return DEMONSTRATIONS.make(self.config.learner.demonstrations, self.config.learner.demonstrations_options)
        except ValueError as error:
            raise ConfigError(str(error)) from error

    @property
    def enabled(self) -> bool:
        return self.config.learner.demonstrations != "none" or bool(self.config.learner.demonstrations_options)

    def validate_models(self, skeleton: Callable[[], object]) -> None:
        _ = self.rule  # a class of the user is imported only here and in the learner

    def augment_batch(self, groups: list[SampleGroup], step: int) -> list[SampleGroup]:
        success, reward = max(((s.success, s.reward) for g in groups for s in g.rollouts), default=(False, 0.0))
        return [self._augmented(group, step, reward if success else reward + 1) for group in groups]

    def loss_terms(self, terms: Tensor, forward: Forward) -> Tensor:
        return self.rule.gated(terms, forward.responses, forward.entropies)

    def _augmented(self, group: SampleGroup, step: int, best: float) -> SampleGroup:
        """The weight of a solution is its advantage. If it is compared with the rollouts instead, a weight of 1 stands
        for the reward `best`: the highest of a success in the batch, or else one above all of its rewards."""
        max_tokens = self.config.sampling.max_tokens
        if not group.samples or not 0 < group.solution_ids.size <= max_tokens:
            return group
        weight = self.rule.weight(group_of(group, max_tokens), step, Random(group.id))
        solution = replace(
            Sample.of(group.prompt_ids, group.solution_ids),
            group_id=group.id,
            index=len(group.rollouts),
            reward=best - 1 + weight,
            score_weight=weight / len(group.rollouts),
            advantage=None if self.rule.compared else weight,
        )
        return replace(group, samples=(*group.samples, solution)) if weight else group
