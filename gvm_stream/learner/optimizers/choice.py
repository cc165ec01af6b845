"""Creates the configured optimisers, weight average and gradient filter."""

from __future__ import annotations

from torch import nn
from torch.optim import Optimizer

from gvm_stream.config import LearnerSection
from gvm_stream.learner.optimizers.adamw import make_optimizer
from gvm_stream.learner.optimizers.agreement import GradientAgreement
from gvm_stream.learner.optimizers.average import Average, WeightAverage
from gvm_stream.learner.optimizers.bema import BiasCorrectedAverage
from gvm_stream.learner.optimizers.filter import GradientFilter
from gvm_stream.learner.optimizers.imported import ImportedOptimizer
from gvm_stream.learner.optimizers.muon import make_muon
from gvm_stream.learner.optimizers.together import Optimizers
from gvm_stream.learner.variance.gradient_noise import GradientNoise


def make_optimizers(model: nn.Module, learner: LearnerSection) -> Optimizers:
    """Create the optimisers for the trainable parameters: AdamW; Muon or 8-bit AdamW for the matrices that it
    takes, and AdamW for the rest; or the class at an import path. Raise ConfigError if it cannot be created with its
    options."""
    if ":" in learner.optimizer:
        return ImportedOptimizer(model, learner)
    if learner.optimizer == "adamw":
        return Optimizers(make_optimizer(model, learner))
    own: Optimizer
    if learner.optimizer == "adamw_8bit":
        from gvm_stream.learner.optimizers.adamw_8bit import AdamW8bit  # needs the extra `qlora`

        own = AdamW8bit(model, learner)
    else:
        own = make_muon(model, learner)
    matrices = {id(parameter) for group in own.param_groups for parameter in group["params"]}
    return Optimizers(own, make_optimizer(model, learner, matrices))


def make_average(model: nn.Module, learner: LearnerSection) -> Average | None:
    """Create the average of the weights, if there is to be one."""
    if learner.bema:
        return BiasCorrectedAverage(model, learner.bema, learner.bema_correction)
    return WeightAverage(model, learner.average) if learner.average else None


def make_filter(model: nn.Module, learner: LearnerSection, noise: GradientNoise | None) -> GradientFilter:
    """Create the filter for the gradient of one step, which `noise` may measure."""
    if learner.gradient_agreement:
        return GradientAgreement(model.parameters(), learner.gradient_agreement, noise)
    return GradientFilter(noise)
