"""`gvm_stream.learner.objective` as released, on top of `learner/loss.py` and the methods."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from gvm_stream.compat.removed import choose
from gvm_stream.config import Config, DataSection, LearnerSection, ModelSection, SamplingSection
from gvm_stream.estimators.base import Advantage
from gvm_stream.estimators.demonstrations import Demonstrations, NoDemonstrations
from gvm_stream.estimators.losses import Loss, Responses
from gvm_stream.learner.loss import TrainingObjective
from gvm_stream.methods import Methods, load_methods
from gvm_stream.methods.demonstrations import DemonstrationsMethod

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True)
class Objective(TrainingObjective):
    demonstrations: Demonstrations = field(default_factory=NoDemonstrations)

    @classmethod
    def of(cls, config: Config) -> Objective:  # type: ignore[override]
        methods = load_methods(config, "all")
        rule = DemonstrationsMethod(config, methods.advantage, methods.loss).rule
        return replace(super().of(methods), demonstrations=rule)

    @property
    def methods(self) -> Methods:
        sampling = SamplingSection(max_tokens=self.max_tokens)
        config = Config(model=ModelSection(path="-"), data=DataSection(train="-"), sampling=sampling)
        methods, added = (
            Methods(config, self.advantage, self.loss),
            DemonstrationsMethod(config, self.advantage, self.loss),
        )
        added.rule = self.demonstrations
        methods.learner.append(added)
        return methods

    @property
    def every_rollout(self) -> bool:
        return super().every_rollout or self.loss.taught

    @property
    def without_signal(self) -> bool:
        return self.loss.taught

    @property
    def surveys(self) -> bool:
        return self.methods.first_pass

    def terms(self, r: Responses, reference: Tensor | None, entropies: Tensor) -> Tensor:  # type: ignore[override]
        return super().terms(r, reference, entropies, lambda terms: self.demonstrations.gated(terms, r, entropies))

    coefficients = TrainingObjective.loss_weights


def make_estimators(learner: LearnerSection) -> tuple[Advantage, Loss]:
    return choose(learner.advantage, learner.advantage_options, learner.loss, learner.loss_options)
