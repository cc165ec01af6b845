"""Optimisers of the learner, their learning rates, the clipping of gradients, and averages of the weights."""

from gvm_stream.learner.optimizers.adamw import make_optimizer as make_optimizer
from gvm_stream.learner.optimizers.average import WeightAverage as WeightAverage
from gvm_stream.learner.optimizers.choice import make_average as make_average
from gvm_stream.learner.optimizers.choice import make_filter as make_filter
from gvm_stream.learner.optimizers.choice import make_optimizers as make_optimizers
from gvm_stream.learner.optimizers.clipping import GradientClipping as GradientClipping
from gvm_stream.learner.optimizers.clipping import clip_gradient as clip_gradient
from gvm_stream.learner.optimizers.lr_schedule import LearningRates as LearningRates
from gvm_stream.learner.optimizers.lr_schedule import rate_scale as rate_scale
from gvm_stream.learner.optimizers.together import Optimizers as Optimizers
