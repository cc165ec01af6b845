"""Computes the gradient of an optimiser step by forward and backward passes over its micro-batches, on every rank."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import reduce
from typing import TypeVar

import numpy as np
import torch
from msgspec.structs import replace
from torch import Tensor
from torch.distributed.fsdp import FSDPModule
from transformers import PreTrainedModel

from gvm_stream.allocator.arrays import Floats
from gvm_stream.errors import TrainingError
from gvm_stream.estimators.losses import MAX_LOG_RATIO, Responses, kl_terms
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.loss import TrainingObjective
from gvm_stream.learner.model import load_and_shard
from gvm_stream.learner.precision.rounded_weights import RoundedWeights, round_for_good
from gvm_stream.learner.step.batch_plan import BatchPlan
from gvm_stream.learner.step.micro_batches import PassPlanner
from gvm_stream.learner.step.prefix_tree_costs import TreeCosts, TreeRows, why_rows
from gvm_stream.learner.step.step_metrics import StepMetrics
from gvm_stream.learner.variance.gradient_noise import PartObserver
from gvm_stream.methods import Forward, Methods, OptimizerStep
from gvm_stream.models.adapters import has_adapter, without_adapter
from gvm_stream.models.files import is_adapter
from gvm_stream.models.forward import (
    Scores,
    response_grad_sq_norms,
    response_logprobs,
    response_scores,
    response_states,
)
from gvm_stream.models.loading import compute_device
from gvm_stream.models.packing import MicroBatch, computed_tokens, micro_batch, padding_share
from gvm_stream.models.precision import autocast, fast_products
from gvm_stream.models.prefix_sharing import has_packed_attention, hook_attention
from gvm_stream.sample import Sample, SampleKey, SampleKind
from gvm_stream.stream.sizing.memory_needs import reduces_once

T = TypeVar("T")
MAX_SCORE_WEIGHT = 3.0
"""Largest importance weight in `add_score`, so that no single token decides a measurement."""
WARM_UP_PROMPT, WARM_UP_RESPONSES = 11, (23, 29, 37, 41, 43, 47)


@dataclass(frozen=True, eq=False)
class Part:
    """Some whole groups of a step. All parts together make up the step."""

    rows: list[Sample]
    share: float
    """Share of the total weight of the step's prompts."""
    tokens: int
    shadow: bool


@dataclass(frozen=True, eq=False)
class PackedStep:
    """The parts of a step as micro-batches. In each part, every rank has as many as the rank with the most. A rank
    without further micro-batches has `idle` instead, a row of weight 0. The collective operations in the passes
    therefore never depend on the data."""

    parts: Sequence[Part]
    passes: list[list[MicroBatch]]
    """The micro-batches of this rank, for each part."""
    idle: MicroBatch
    padding: float
    """Share of padding in all tokens of this rank."""
    lowered_tokens: int = 0
    """`ForwardBackward.lowered_tokens` when the step was packed."""

    @property
    def micro_batches(self) -> list[MicroBatch]:
        return [batch for part in self.passes for batch in part]


class ForwardBackward:
    """Accumulates the gradient of `model` in its parameters. It is the `LearnerContext` of the methods."""

    def __init__(self, objective: TrainingObjective, methods: Methods, model: PreTrainedModel, ranks: Ranks) -> None:
        self._objective, self._methods, self.model, self._ranks = objective, methods, model, ranks
        self._config = config = methods.config
        self._device = compute_device(model)
        self._models = [model]
        self._reduces_once = isinstance(model, FSDPModule) and all(ranks.gather(self._has_room_for_gradients()))
        self.reference: PreTrainedModel | None = None
        """The reference model of the KL penalty; with a new adapter, the model without it. It is computed like the
        policy, so their log-probs are equal bit for bit as long as their weights are."""
        if config.learner.kl_coefficient:
            new_adapter = has_adapter(model) and not is_adapter(config.model.source)
            start = model if new_adapter else load_and_shard(config.model.source, config, ranks, frozen=True)
            round_for_good(start, config.model.dtype)
            self.reference = start
            self._models.append(start)
        for method in methods.learner:
            method.setup(self)
        self.rounded = RoundedWeights(model, config.model.dtype)
        """It must be in use for `prepare`, `accumulate` and `add_score`. That context belongs outside
        `MemoryGuard.run`: leaving it may take a little memory, which a failed pass still holds."""
        trees, self._always_trees = None, False
        if not why_rows(self._models, methods):
            for one in self._models:
                hook_attention(one)
            self._always_trees = has_packed_attention(model, getattr(torch, config.model.dtype), self._device)
            trees = TreeCosts.of(model, self._device.type, packed=self._always_trees)
        self.planner = PassPlanner.on(self._device.type, config.learner.micro_batch_tokens, ranks.size, trees)
        self.lowered_tokens = 0
        """Limit of a pass since memory ran out; 0 if it has not. Mini-batches are dealt without regard to it."""
        self.divisible_tokens = self.planner.max_tokens
        """Number of tokens in the largest of this rank's current passes that has several samples."""

    def load_frozen(self, source: str) -> PreTrainedModel:
        whole = replace(self._config, learner=replace(self._config.learner, lora_rank=0, train_vision_encoder=False))
        self._models.append(load_and_shard(source, whole, self._ranks, frozen=True))
        return self._models[-1]

    def gather(self, values: Mapping[SampleKey, T]) -> dict[SampleKey, T]:
        return {key: value for part in self._ranks.gather(values) for key, value in part.items()}

    def prepare(self, steps: Sequence[Sequence[Part]], on_progress: Callable[[], None]) -> list[PackedStep]:
        """Pack the steps of a batch, each given as its parts, before the first of them changes the model.
        `on_progress` is called after every forward pass."""

        def run(batch: MicroBatch) -> None:
            with torch.no_grad(), self._autocast():
                response_states(self.model, batch)
            on_progress()

        packed = [self._pack(parts) for parts in steps]
        self._note_size(packed)
        for method in self._methods.learner:
            method.before_batch([step.micro_batches for step in packed], run)
            if isinstance(self.model, FSDPModule):
                self.model.reshard()  # otherwise only a backward pass gives back its undivided parameters
        return packed

    def within_limit(self, step: PackedStep) -> PackedStep:
        """Return a step that is about to run, packed again if the limit was lowered since."""
        step = step if step.lowered_tokens == self.lowered_tokens else self._pack(step.parts)
        self._note_size([step])
        return step

    def pack_rows(self, rows: list[Sample]) -> PackedStep:
        """Return rows that are not trained on as micro-batches."""
        return self._pack([Part(rows, 1.0, 0, shadow=False)])

    def reset(self) -> None:
        """Free what an interrupted pass has left."""
        self.model.zero_grad()
        for model in self._models:
            if isinstance(model, FSDPModule):
                if not hasattr(model, "reset_iter_state"):
                    raise TrainingError(
                        f"the learner has run out of memory, and torch {torch.__version__} cannot repeat a sharded "
                        f"step; a resumed run takes passes of {self.lowered_tokens} tokens"
                    )
                model.reset_iter_state()

    def discard_gradients(self) -> None:
        """Discard the gradients that FSDP has not reduced yet. Only a backward pass makes it let go of them."""
        if isinstance(self.model, FSDPModule):
            self.model.set_requires_gradient_sync(True)
            token_ids = torch.zeros((1, 2), dtype=torch.int64, device=self._device)
            with self._autocast():
                logits = self.model(input_ids=token_ids, use_cache=False).logits
            logits.sum().backward()
            self.model.zero_grad()

    def accumulate(
        self,
        step: PackedStep,
        plan: BatchPlan,
        observer: PartObserver,
        seed: int,
        on_progress: Callable[[], None],
        loss_scale: float = 1.0,
    ) -> StepMetrics:
        """Add up `loss_scale` times the gradient of a step, part by part. `on_progress` is called after every
        micro-batch."""
        for batch in step.micro_batches if self._methods.first_pass else ():
            with torch.no_grad(), self._autocast():
                self._forward(Forward(batch, first_pass=True, seed=seed), {})
            on_progress()
        advantages = self._before_step(step, plan)
        samples: list[Sample] = []
        columns: list[dict[str, Tensor]] = []
        for part, batches in zip(step.parts, step.passes, strict=True):
            for number, batch in enumerate(batches, 1):
                if self._reduces_once:
                    self.model.set_requires_gradient_sync(number == len(batches))  # type: ignore[operator]
                found = self._backward(Forward(batch, first_pass=False, seed=seed), advantages, loss_scale)
                if batch is not step.idle:
                    samples += batch.samples
                    columns.append(found)
                on_progress()
            observer.part(part.share, part.tokens, part.shadow)
        return StepMetrics.joined(self._ranks.gather(_metrics(samples, columns)))

    def mismatch(self, rows: Sequence[Sample]) -> float:
        """Return `StepMetrics.mismatch` of samples, from forward passes alone."""
        sampled, distance = [row for row in rows if row.kind is SampleKind.TRAINING], 0.0
        if not sampled:
            return 0.0
        step = self.pack_rows(sampled)
        with self.rounded.in_use():
            for batch in step.micro_batches:
                with torch.no_grad(), self._autocast():
                    logprobs = response_logprobs(self.model, batch, self._config.sampling.temperature)
                distance += 0.0 if batch is step.idle else float((logprobs - batch.logprobs)[batch.mask].abs().sum())
        if isinstance(self.model, FSDPModule):
            self.model.reshard()
        return sum(self._ranks.gather(distance)) / sum(row.num_loss_tokens for row in sampled)

    def add_score(self, sample: Sample, on_progress: Callable[[], None], loss_scale: float) -> None:
        """Add `loss_scale` times grad log pi of one response to the gradient, with the importance weight of each token.
        Without these, its mean would not be 0 for off-policy rollouts."""
        step = self.within_limit(self.pack_rows([*sample.contexts()]))
        for batch in step.micro_batches:
            with self._autocast():
                logprobs = response_logprobs(self.model, batch, self._config.sampling.temperature)
            ratios = (logprobs.detach() - batch.logprobs).exp().clamp(max=MAX_SCORE_WEIGHT)
            weight = 0.0 if batch is step.idle else loss_scale
            torch.autograd.backward(weight * (ratios * logprobs)[batch.mask].sum())
            on_progress()

    def warm_up(self) -> None:
        """Make a forward and a backward pass that leave no gradient. The sizes of its tensors all differ, since the
        compiler takes equal ones for the same."""
        prompt = np.zeros(WARM_UP_PROMPT, np.int32)
        rows = [Sample.of(prompt, np.full(length, number, np.int32)) for number, length in enumerate(WARM_UP_RESPONSES)]
        with fast_products(self._device, self._config.model.dtype, self.model):
            with self._autocast():
                logprobs = response_logprobs(self.model, self._micro_batch(rows), self._config.sampling.temperature)
            torch.autograd.backward(0 * logprobs.sum())
        self.model.zero_grad()

    def _has_room_for_gradients(self) -> bool:
        on_gpu = self._device.type == "cuda"
        capacity = torch.cuda.get_device_properties(self._device).total_memory if on_gpu else 0
        return reduces_once(self._config, self._ranks.size, capacity)

    def _note_size(self, steps: Sequence[PackedStep]) -> None:
        sizes = [computed_tokens([batch]) for step in steps for batch in step.micro_batches if len(batch.samples) > 1]
        self.divisible_tokens = max(sizes, default=0)

    def _pack(self, parts: Sequence[Part]) -> PackedStep:
        planner = dataclasses.replace(self.planner, max_tokens=self.lowered_tokens or self.planner.max_tokens)
        own = [[batches[self._ranks.rank] for batches in planner.plan(part.rows)] for part in parts]
        shortest = min((row for part in parts for row in part.rows), key=lambda row: row.length)
        idle = self._micro_batch([replace(shortest, index=-1, loss_weight=0.0)])
        passes = [[self._micro_batch(rows) if rows else idle for rows in part] for part in own]
        padding = padding_share([batch for part in passes for batch in part if batch is not idle])
        return PackedStep(parts, passes, idle, padding, self.lowered_tokens)

    def _micro_batch(self, rows: list[Sample]) -> MicroBatch:
        """With packed attention, even one row is a tree, so that the layers are compiled for one kind of pass."""
        return micro_batch(rows, self._device, tree=self._always_trees or isinstance(rows, TreeRows))

    def _before_step(self, step: PackedStep, plan: BatchPlan) -> dict[SampleKey, Floats]:
        if not self._methods.learner:
            return {}
        rows = [row for part in step.parts for row in part.rows]
        group_ids = {row.group_id for row in rows}
        compared = [(group, samples) for group, samples in plan.compared if samples[0].group_id in group_ids]
        shown = OptimizerStep(step.micro_batches, rows, compared)
        return {key: one for method in self._methods.learner for key, one in method.before_step(shown).items()}

    def _autocast(self) -> torch.autocast:
        return autocast(self._device, self._config.model.dtype)

    def _forward(self, forward: Forward, advantages: Mapping[SampleKey, Floats]) -> Scores:
        batch, temperature = forward.batch, self._config.sampling.temperature
        with ExitStack() as stack:
            for method in self._methods.learner:
                stack.enter_context(method.around_forward(forward))
            states = forward.hidden_states = response_states(self.model, batch)
            scores = response_scores(self.model, batch, states, temperature, forward.candidate_ids)
            logprobs, forward.entropies, _, forward.candidate_logprobs = scores
            used = _replaced(batch, advantages) if advantages else batch.advantages
            zeros = torch.zeros_like(batch.loss_weights)
            forward.responses = Responses.of(logprobs, batch.sampled(logprobs), batch.mask, used, zeros)
        return scores

    def _backward(
        self, forward: Forward, advantages: Mapping[SampleKey, Floats], loss_scale: float
    ) -> dict[str, Tensor]:
        """Run the forward and backward pass of a micro-batch. Return the columns of `StepMetrics`, float64 [B]."""
        batch, temperature, reference = forward.batch, self._config.sampling.temperature, None
        norms = torch.full_like(batch.loss_weights, torch.nan)
        with self._autocast():
            if self.reference is not None:
                with torch.no_grad(), without_adapter(self.model):
                    reference = response_logprobs(self.reference, batch, temperature)
                torch.clear_autocast_cache()  # older torch would reuse the adapter's casts, which have no gradient
            scores = self._forward(forward, advantages)
            if self._config.learner.energies == "lm_head":
                norms[:, 0] = response_grad_sq_norms(
                    self.model, batch, forward.hidden_states, temperature, forward.seed
                )

        def adjust(terms: Tensor) -> Tensor:
            return reduce(lambda found, method: method.loss_terms(found, forward), self._methods.learner, terms)

        responses = forward.responses
        terms = self._objective.terms(responses, reference, forward.entropies, adjust) * batch.loss_weights
        (loss_scale * terms.sum()).backward()  # type: ignore[no-untyped-call]
        with torch.no_grad():
            distance = (responses.logprobs - batch.logprobs).abs().double()
            ratio = responses.ratio.double().where(batch.mask, 0.0)
            kl = forward.kl if reference is None else kl_terms(responses, reference, "k3")
            columns = {
                "loss": terms,
                "tokens": batch.mask,
                "distance": distance,
                "log_ratio": responses.log_ratio,
                "log_ratio_squared": responses.log_ratio.square(),
                "ratio": ratio,
                "ratio_squared": ratio**2,
                "clamped": distance > MAX_LOG_RATIO,
                "entropies": scores.kept_entropies,
                "divergences": torch.zeros_like(terms) if kl is None else kl,
                "grad_sq_norms": norms,
            }
            return {name: column.double().sum(1) for name, column in columns.items()}


def _replaced(batch: MicroBatch, advantages: Mapping[SampleKey, Floats]) -> Tensor:
    """Return the advantages of a micro-batch, with these in place of those that its samples have."""
    own = [np.atleast_1d(0.0 if sample.advantage is None else sample.advantage) for sample in batch.samples]
    rows = [advantages.get(sample.key, old) for sample, old in zip(batch.samples, own, strict=True)]
    by_token = batch.advantages.shape[1] > 1 or max(map(len, rows)) > 1
    padded = np.zeros(batch.mask.shape if by_token else (len(rows), 1), np.float32)
    for target, row in zip(padded, rows, strict=True):
        target[: len(row) if len(row) > 1 else None] = row  # a single value is that of all tokens
    return torch.from_numpy(padded).to(batch.advantages.device, non_blocking=True)


def _metrics(samples: Sequence[Sample], columns: Sequence[dict[str, Tensor]]) -> StepMetrics:
    """Return the metrics of this rank, which leave its device at once. Nobody sampled a demonstration: it has none."""
    if not columns:
        return StepMetrics.joined([])
    table = torch.stack([torch.cat([part[name] for part in columns]) for name in columns[0]]).cpu().numpy()
    sampled = np.array([sample.kind is SampleKind.TRAINING for sample in samples])
    ids = np.array([(sample.group_id, sample.rollout_id) for sample in samples], np.float64)[sampled]
    return StepMetrics(ids[:, 0], ids[:, 1], **dict(zip(columns[0], table[:, sampled], strict=True)))
