"""The hooks through which an optional method takes part in a run.

A method subclasses those of `PromptMethod`, `RequestMethod` and `LearnerMethod` whose hooks it needs. Every process
makes its own instance, also those without torch, so a method imports torch inside its hooks.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar, Protocol, TypeVar

import numpy as np

from gvm_stream.allocator import ClosedGroup, OnlineAllocator, Scored, WorkItem
from gvm_stream.allocator.arrays import Floats
from gvm_stream.config import Config
from gvm_stream.config.rules import refuse
from gvm_stream.config.rules.learner import single_turn
from gvm_stream.estimators.base import Advantage, Group
from gvm_stream.estimators.losses import Loss, Responses
from gvm_stream.sample import Int32, Sample, SampleGroup, SampleKey

if TYPE_CHECKING:
    from torch import Tensor
    from transformers import PreTrainedModel

    from gvm_stream.models.packing import MicroBatch

T = TypeVar("T")


class Method:
    """Base class of methods. `advantage` and `loss` are the base classes where a user's class is not imported."""

    def __init__(self, config: Config, advantage: Advantage, loss: Loss) -> None:
        self.config, self.advantage, self.loss = config, advantage, loss

    @property
    def enabled(self) -> bool:
        """False if the configuration does not ask for the method. No other hook is called then."""
        return True

    def validate(self) -> None:
        """Raise ValueError, with one sentence, for settings that are incompatible with the method."""

    def shared_config(self) -> dict[str, str]:
        """Return the keys, with their values as text, that must be the same in all processes."""
        return {}

    def state_dict(self) -> dict[str, Any]:
        """Return what the allocator's snapshot, or the learner's checkpoint, must keep: numbers, texts, and lists and
        dicts of them, and in the learner also tensors of fixed shapes."""
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Take a saved state, which lacks your keys if the method was off."""


class PromptMethod(Method):
    """Changes the prompt of a group, in the allocator's process. A run has at most one. After a crash, `group_began`,
    `rollout_scored` and `group_closed` are replayed from the journal, so they must be deterministic."""

    def choose(self, item: WorkItem, prompt_ids: Int32, solution_ids: Int32, allocator: OnlineAllocator) -> int:
        """Return a number that says what is done with the group that `item` begins. It is written to the journal."""
        return 0

    def group_began(self, step: int, group_id: int, choice: int, allocator: OnlineAllocator) -> None:
        """Take the number that `choose` has returned. It is needed until `step` < `allocator.oldest_step`."""

    def prepare_prompt(self, step: int, group_id: int, prompt_ids: Int32, solution_ids: Int32) -> Int32:
        """Return the prompt of a group, for its rollouts and again for the learner. Both must get the same."""
        return prompt_ids

    def rollout_scored(self, item: WorkItem, outcome: Scored) -> None:
        """Take the verdict of a training rollout."""

    def group_closed(self, group: ClosedGroup) -> None:
        """Take a group that gets no more rollouts."""


@dataclass(frozen=True, eq=False)
class ExtraRequest:
    """A response that is generated and judged beside a rollout, and never trained on."""

    max_tokens: int
    temperature: float
    """Sampling temperature; 0 is greedy."""
    prefix_ids: Int32 = field(default_factory=lambda: np.zeros(0, np.int32))
    """Given tokens with which the response begins."""


class RequestMethod(Method):
    """Has producers make further responses for each training rollout. A run has at most one. Their rewards reach the
    advantage as `Group.answers`: first those of `prompt_requests`, then those of `response_requests`."""

    def validate(self) -> None:
        refuse(single_turn(self.config), ValueError)

    def max_extra_tokens(self) -> Sequence[int]:
        """Return `max_tokens` of every extra request that a rollout can have."""
        raise NotImplementedError

    def setup_producer(self) -> None:
        """Load what the hooks need. Raise ConfigError if the run cannot continue."""

    def prompt_requests(self) -> Sequence[ExtraRequest]:
        """Return the requests that all rollouts of a prompt share until the weights change."""
        return ()

    def response_requests(self, response_ids: Int32) -> Sequence[ExtraRequest]:
        """Return the requests that follow a complete response."""
        return ()


class LearnerContext(Protocol):
    """Interface that the learner offers to its methods."""

    model: PreTrainedModel

    def load_frozen(self, source: str) -> PreTrainedModel:
        """Load another model without gradients, divided among the ranks like the policy."""

    def gather(self, values: Mapping[SampleKey, T]) -> dict[SampleKey, T]:
        """Return the values of all ranks together. Every rank must call it."""


@dataclass(eq=False)
class Forward:
    """A forward pass of the policy. `around_forward` sees the first four fields before it, and all of them after it."""

    batch: MicroBatch
    first_pass: bool
    """True in the pass without gradients before an optimiser step."""
    seed: int
    candidate_ids: Tensor | None = None
    """Set this, int64 [N, K], to get the `candidate_logprobs` [B, T, K] of other tokens than the sampled ones."""
    kl: Tensor | None = None
    """Set this, [B, T], to report a divergence as `gvm_kl` in a run without a KL penalty."""
    candidate_logprobs: Tensor = field(init=False)
    hidden_states: Tensor = field(init=False)
    """Last hidden states, from which the N loss tokens are predicted, [N, d]."""
    entropies: Tensor = field(init=False)
    """Entropy of the policy at each token, [B, T], in nats. Like `candidate_logprobs`, it is over the whole vocabulary
    also if sampling is truncated."""
    responses: Responses = field(init=False)
    """Input of the loss. A method may replace it."""


@dataclass(frozen=True, eq=False)
class OptimizerStep:
    """Inputs of the next optimiser step."""

    micro_batches: Sequence[MicroBatch]
    """Micro-batches of this rank, in the order of their passes. A rank with fewer than others repeats a row of weight
    0."""
    samples: Sequence[Sample]
    """Samples of all ranks."""
    compared: Sequence[tuple[Group, Sequence[Sample]]]
    """The groups with a signal, as passed to the advantage estimator, each with its samples."""


class LearnerMethod(Method):
    """Takes part in training. The hooks are called in this order, on every rank. If memory runs out, `before_batch`
    or the hooks of a step are called again, and from then on steps have other micro-batches with the same samples. The
    hooks of a step are also called again if its gradient overflows in float16."""

    first_pass: ClassVar[bool] = False
    """True to have a forward pass without gradients over each optimiser step before `before_step`."""
    needs_solution: ClassVar[bool] = False
    """True to have `SampleGroup.solution_ids`."""
    needs_rows: ClassVar[bool | None] = None
    """True to have the layers compute padded rows [B, L, d], never a prefix tree. None means True for a method with
    `before_batch` or `around_forward`, where it may look into the model, and False for others."""
    learner: LearnerContext

    @classmethod
    def keeps_rows(cls) -> bool:
        looks = any(
            getattr(cls, hook) is not getattr(LearnerMethod, hook) for hook in ("before_batch", "around_forward")
        )
        return looks if cls.needs_rows is None else cls.needs_rows

    @property
    def needs_no_reward(self) -> bool:
        """True if all rollouts are trained on, even if none of a batch has an advantage."""
        return False

    def models(self) -> dict[str, str]:
        """Return the further models that the learner loads, by their keys, for the checks of files and memory."""
        return {}

    def validate_models(self, skeleton: Callable[[], PreTrainedModel | None]) -> None:
        """Raise ConfigError if the models do not fit. `skeleton` gives the policy without weights, if it can."""

    def setup(self, learner: LearnerContext) -> None:
        """Load what the hooks need."""
        self.learner = learner

    def augment_batch(self, groups: list[SampleGroup], step: int) -> list[SampleGroup]:
        """Return the groups with other `samples`, before advantages are computed. A sample that has an advantage keeps
        it, and one that is left out is not trained on. A new one needs its `group_id` and an `index` of its own."""
        return groups

    def before_batch(self, steps: Sequence[Sequence[MicroBatch]], run: Callable[[MicroBatch], None]) -> None:
        """Take the micro-batches of all optimiser steps. `run` passes one through the model, without gradients."""

    def before_step(self, step: OptimizerStep) -> Mapping[SampleKey, Floats]:
        """Return advantages, [1] or one for each token, in place of those that the samples have."""
        return {}

    def around_forward(self, forward: Forward) -> AbstractContextManager[None]:
        """Return the context of a forward pass, the first pass included."""
        return nullcontext()

    def loss_terms(self, terms: Tensor, forward: Forward) -> Tensor:
        """Return the terms of the loss, [B, T] or [B, 1], before the KL penalty and the entropy bonus are added."""
        return terms

    def after_batch(self) -> None:
        """Take note that all optimiser steps of the batch are made."""
