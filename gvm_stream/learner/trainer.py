"""Training on one batch: choose the rows, then make a step with the gradient of each mini-batch, or report why not."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import torch
from torch import Tensor
from transformers import PreTrainedModel

from gvm_stream.allocator.types import Disposition
from gvm_stream.config import Config
from gvm_stream.errors import TrainingError
from gvm_stream.estimators.advantages import PosteriorBaseline
from gvm_stream.learner.checkpoints import random_states
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.learning_rate.lr_schedule import LearningRates
from gvm_stream.learner.learning_rate.rate_control import RateControl
from gvm_stream.learner.loss import TrainingObjective
from gvm_stream.learner.optimizers.choice import make_average, make_filter, make_optimizers
from gvm_stream.learner.optimizers.filter import GradientFilter
from gvm_stream.learner.optimizers.gradient_clipping import GradientClipping, gradient_norm
from gvm_stream.learner.precision.loss_scale import LossScale, largest_coefficient
from gvm_stream.learner.step.batch_plan import BatchPlan, copies, has_advantage, plan_batch
from gvm_stream.learner.step.forward_backward import ForwardBackward, PackedStep
from gvm_stream.learner.step.logprob_mismatch import MismatchLimit, on_policy_limit
from gvm_stream.learner.step.mini_batches import affordable_steps, deal, deal_rollouts, parts_of, parts_to_measure
from gvm_stream.learner.step.out_of_memory import MemoryGuard
from gvm_stream.learner.step.step_metrics import Skip, StepMetrics, named
from gvm_stream.learner.success_replay import SuccessReplay
from gvm_stream.learner.variance.gradient_noise import GradientNoise
from gvm_stream.learner.variance.measured_variance import VarianceMeasurement
from gvm_stream.methods import LearnerMethod, load_methods
from gvm_stream.models.dtypes import overflow_advice
from gvm_stream.models.loading import compute_device, first_line
from gvm_stream.models.packing import computed_tokens, shared_tokens
from gvm_stream.models.precision import fast_products
from gvm_stream.sample import Sample, SampleGroup
from gvm_stream.stream.metrics.labels import SkipCause
from gvm_stream.stream.protocol.messages import NoiseStats, StepStats, TrainGroup
from gvm_stream.stream.protocol.samples import decode_group

log = logging.getLogger(__name__)


class StepResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one training batch. It is `messages.StepDone` without the version."""

    trained: bool
    reason: str
    """Why the batch was skipped; empty if it was not."""
    cause: SkipCause | None
    """Category of `reason`."""
    fates: dict[str, tuple[int, ...]]
    """Disposition -> rollout ids. Rollouts of a mini-batch that was skipped because of its figures count as
    zero_signal, since they changed nothing."""
    energies: dict[int, float]
    """Rollout id -> squared gradient norm in the lm_head, for those trained on; empty if `learner.energies` is off."""
    stats: StepStats
    clamped_tokens: int
    """Number of tokens whose log-ratio was beyond `losses.MAX_LOG_RATIO`."""
    shared_tokens: int = 0
    """Number of tokens that were not computed again, because they are in a prefix that samples share."""


class _Gradient(NamedTuple):
    """What the passes of a mini-batch give, besides the gradient in the parameters."""

    packed: PackedStep
    noise: GradientNoise | None
    filter: GradientFilter
    metrics: StepMetrics


class _Done(NamedTuple):
    metrics: StepMetrics
    norm: float
    """Gradient norm before clipping."""
    clipped_norm: float
    packed: PackedStep
    noise: NoiseStats | None
    skipped: Skip | None
    rollout_ids: tuple[int, ...]
    pass_seconds: float
    lr: float


class Trainer:
    """Trains `model` and owns its optimiser. It is not thread-safe, and everything happens on the device of the model.

    With a `model.dtype` of 16 bits and a model loaded in float32, passes run with the rounded copy
    that is published, and the float32 weights are the master weights. With several ranks, each calls the same methods
    with the same groups, and `model` must be sharded before. If there is a KL penalty, the reference model is loaded as
    well. Raise ConfigError for an unknown or invalid advantage, loss or optimiser.
    """

    def __init__(
        self, config: Config, model: PreTrainedModel, ranks: Ranks | None = None, folder: Path | None = None
    ) -> None:
        """`folder` is the run directory, which remembers that passes ran out of memory."""
        self._config = config
        self._methods = load_methods(config, "all")
        self._objective = TrainingObjective.of(self._methods)
        self._model = model
        self._ranks = ranks or Ranks()
        self._gradient = ForwardBackward(self._objective, self._methods, model, self._ranks)
        self._guard = MemoryGuard(self._gradient, self._ranks, folder)
        self._mismatch = MismatchLimit(config, self._gradient.mismatch)
        self._device = compute_device(model)
        self._optimizers = make_optimizers(model, config.learner)
        self._rates = LearningRates(config)
        self._clipping = GradientClipping(config.learner.max_grad_norm)
        self._loss_scale = LossScale(config.model.dtype)
        self._control = RateControl(config, self._gradient, self._guard, self._ranks)
        self._variance = VarianceMeasurement(config, self._gradient, self._guard, self._ranks)
        self._average = make_average(model, config.learner)
        self._replay = self._empty_replay()
        self.trained_steps = 0
        """Number of optimiser steps."""
        self.skipped_in_a_row = 0
        """Number of batches skipped in a row."""

    def train(
        self, step: int, groups: Sequence[TrainGroup], on_progress: Callable[[], None], steps: int = 0
    ) -> StepResult:
        """Train on batch `step` of `steps` (0: `run.steps`), with an optimiser step for each of its mini-batches.

        A skipped mini-batch leaves parameters, optimiser and warm-up unchanged, bit for bit. A batch counts as skipped
        if all its mini-batches are. `on_progress` is called after every micro-batch. Raise `TrainingError` for groups
        that break the protocol.
        """
        started = time.monotonic()
        decoded = [decode_group(group) for group in groups]
        plan = plan_batch(decoded, self._objective, self._methods, self._config.allocation.max_lag, step)
        learner = self._config.learner
        measured = bool(learner.measure_every) and step % learner.measure_every == 0
        at_random = measured or learner.gradient_agreement  # both compare the gradients of independent prompts
        updates, batches = learner.mini_batches, steps or self._config.run.steps
        if learner.merge_mini_batches:
            updates = self._control.affordable_updates(batches, decoded, affordable_steps(plan.rows, updates))
        if learner.split_groups:
            dealt = deal_rollouts(decoded, plan, updates, step)
        else:
            dealt = deal(decoded, plan, updates, step, None if at_random else self._gradient.planner)
        parts = [
            parts_to_measure(mini_batch, plan, self._gradient.planner, seed=step)
            if measured and not k and not learner.gradient_agreement
            else parts_of(mini_batch, plan, divided=bool(learner.gradient_agreement), seed=step)
            for k, mini_batch in enumerate(dealt)
        ]
        parts = self._replay.added_to(parts, decoded, step)
        planned = time.monotonic()
        variance = self._variance.measure(decoded, step, on_progress) if plan.rows else None
        variance_seconds = time.monotonic() - planned
        done: list[_Done] = []
        with self._gradient.rounded.in_use() if self._methods.learner else nullcontext():  # only methods make passes
            packed = self._guard.run(lambda: self._gradient.prepare(parts, on_progress))
        self._control.begin_batch(step, batches, decoded, updates)
        for mini_batch, prepared in zip(dealt, packed, strict=True):
            if done and done[0].skipped and done[0].skipped.cause == "mismatch":
                break  # the log-probs of the other mini-batches would be as wrong
            first = not done
            self._rates.move_to(step + len(done) / len(packed), steps)
            self._control.before_update(mini_batch.groups, on_progress)
            done.append(self._mini_batch(step, prepared, plan, on_progress, measured=measured and first, first=first))
            self._control.after_update(done[-1].lr, self.trained_steps - 1)
        for method in self._methods.learner:
            method.after_batch()
        metrics = StepMetrics.joined([d.metrics for d in done])
        update = self._control.end_batch(metrics)
        skips, made = [d for d in done if d.skipped], [d for d in done if not d.skipped]
        learned = {rollout_id for d in made for rollout_id in d.rollout_ids}
        skipped = _nothing_usable(plan, decoded) or (done[0].skipped if len(skips) == len(done) else None)
        self.skipped_in_a_row = self.skipped_in_a_row + 1 if skipped else 0
        self._warn(step, metrics, skipped, skips)
        if not skipped:
            self._replay.store([group.prompt for group in groups], decoded)
        passes = [batch for d in done for batch in d.packed.micro_batches]
        computed, shared = map(
            sum, zip(*self._ranks.gather((computed_tokens(passes), shared_tokens(passes))), strict=True)
        )
        stats = StepStats(
            loss=_mean([d.metrics.total_loss for d in done]),
            grad_norm=_mean([d.norm for d in done]),
            lr=_mean([d.lr for d in made]),
            reward_mean=self._batch_mean(decoded, lambda r: r.reward),
            zero_signal_groups=plan.zero_signal_groups,
            groups=len(groups),
            mean_lag=_mean(plan.lags),
            max_lag=max(plan.lags, default=0),
            mismatch=metrics.mismatch,
            effective_sample_size=metrics.effective_sample_size,
            seconds=time.monotonic() - started,
            padding_share=_mean([d.packed.padding for d in done]),
            noise=done[0].noise if done else None,
            variance=None if skipped else variance,
            entropy=_entropy(metrics, plan),
            kl=metrics.kl,
            response_tokens=self._batch_mean(decoded, lambda r: r.num_loss_tokens),
            cut_share=self._batch_mean(decoded, lambda r: r.truncated),
            unsolved_groups=sum(not any(r.success for r in group.rollouts) for group in decoded),
            copies=sum(copies(group) for group in decoded),
            pass_seconds=sum(d.pass_seconds for d in done),
            computed_tokens=computed,
            lowered_tokens=self._gradient.lowered_tokens,
            gpu_memory=torch.cuda.max_memory_reserved(self._device) if self._device.type == "cuda" else 0,
            update_kl=update.kl,
            update_kl_target=update.target,
            update_kl_seconds=update.seconds,
            lr_warning=self._control.warning,
            sampler_kl=metrics.sampler_kl,
            replay_share=self._replay.last_share,
            clipped_share=1 - sum(d.clipped_norm for d in made) / sum(d.norm for d in made) if made else 0.0,
            variance_seconds=variance_seconds if variance else 0.0,
        )
        grad_sq_norms = {}
        if learner.energies == "lm_head" and not skipped:
            rollout_ids = metrics.rollout_ids.astype(int).tolist()
            grad_sq_norms = dict(zip(rollout_ids, metrics.grad_sq_norms.tolist(), strict=True))
        return StepResult(
            trained=not skipped,
            reason=skipped.reason if skipped else "",
            cause=skipped.cause if skipped else None,
            fates=_without(plan.fates, {row.rollout_id for row in plan.rows} - learned),
            energies=grad_sq_norms,
            stats=stats,
            clamped_tokens=int(metrics.clamped.sum()),
            shared_tokens=shared,
        )

    def forget_rewards(self) -> None:
        """Drop the stored successes, the usual gradient norms and the count of skipped batches, because the reward has
        changed."""
        self._clipping = GradientClipping(self._config.learner.max_grad_norm)
        self._replay, self.skipped_in_a_row = self._empty_replay(), 0

    def state_dict(self) -> dict[str, Any]:
        """Return the optimiser's moments (the tensors in use, not copies), the counters and measurements from which the
        learning rate follows, and the random states of this rank. With an average, the state includes the weights that
        are not in the model: the average, or the trained weights while `averaged`. So are the states of the methods."""
        state = {
            "optimizer": self._optimizers.state_dict(dict(self._model.named_parameters())),
            "trained_steps": self.trained_steps,
            "skipped_in_a_row": self.skipped_in_a_row,
            f"random_{self._ranks.rank}": random_states.capture(self._device),
        }
        state |= self._methods.state_dict(LearnerMethod) | self._replay.state_dict() | self._control.state_dict()
        state |= self._rates.state_dict() | self._clipping.state_dict() | self._loss_scale.state_dict()
        return state | (self._average.state_dict() if self._average else {})

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a state that was saved while `averaged`. The model must have the weights that were saved with it. A rank
        that did not exist when the state was saved keeps its random states."""
        self.trained_steps = state["trained_steps"]
        self.skipped_in_a_row = state["skipped_in_a_row"]
        if content := state.get(f"random_{self._ranks.rank}"):
            random_states.restore(content, self._device)
        self._rates.load_state_dict(state)
        self._clipping.load_state_dict(state)
        self._loss_scale.load_state_dict(state)
        self._control.load_state_dict(state)
        self._replay.load_state_dict(state)
        self._methods.load_state_dict(LearnerMethod, state)
        if self._average is not None:
            self._average.load_state_dict(state)
        self._optimizers.load_state_dict(state["optimizer"], dict(self._model.named_parameters()))
        self._gradient.rounded.outdate()

    def rounded_weights(self) -> dict[str, Tensor] | None:
        """Return `RoundedWeights.by_name`."""
        return self._gradient.rounded.by_name()

    def warm_up(self) -> None:
        """Compile the layers with a pass over made-up samples, so that the first batch need not wait for that.
        If that fails where the small model of the check of fast paths did not, this process compiles nothing."""
        if not self._config.learner.compile:
            return
        try:
            with self._gradient.rounded.in_use():
                self._guard.run(self._gradient.warm_up)
        except Exception as error:  # compilers have no common error class
            if self._ranks.sharded or isinstance(error, TrainingError):
                raise
            log.warning("the learner has turned off learner.compile on %s: %s", self._device, first_line(error))
            torch.compiler.set_stance("force_eager")
            self._gradient.reset()

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Return a context in which the model has the average of its weights, if there is one."""
        with ExitStack() as stack:
            stack.callback(self._gradient.rounded.outdate)
            stack.enter_context(self._optimizers.averaged())
            stack.enter_context(self._average.exchanged() if self._average else nullcontext())
            self._gradient.rounded.outdate()
            yield

    def _empty_replay(self) -> SuccessReplay:
        advantage = self._methods.advantage
        share = advantage.replay if isinstance(advantage, PosteriorBaseline) else 0.0
        return SuccessReplay(share, self._config.run.seed)

    def _batch_mean(self, groups: Sequence[SampleGroup], figure: Callable[[Sample], float]) -> float:
        """Return the mean over rollouts. Under a variance target it is that over prompts, or it would drift towards
        those that get many rollouts."""
        values = [[*map(figure, group.rollouts)] for group in groups if group.rollouts]
        return _mean([*(map(_mean, values) if self._config.allocation.has_target else chain(*values))])

    def _mini_batch(
        self,
        step: int,
        prepared: PackedStep,
        plan: BatchPlan,
        on_progress: Callable[[], None],
        *,
        measured: bool,
        first: bool,
    ) -> _Done:
        """Train on one mini-batch. Log-probs are compared with those at sampling only in the first one of a batch,
        because later ones include the effect of its steps."""
        learner = self._config.learner
        parts = prepared.parts
        rows, trained = [row for part in parts for row in part.rows], self.trained_steps > 0
        noise_seed = step if measured and len(parts) > 2 else None
        norm, clipped_norm, lr, started = 0.0, 0.0, 0.0, time.monotonic()
        try:
            with self._gradient.rounded.in_use():
                packed, noise, chosen, metrics = self._loss_scale.run(
                    partial(self._passes, prepared, plan, noise_seed, on_progress),
                    self._overflowed,
                    largest_coefficient(rows, every_rollout=self._objective.every_rollout),
                )
            pass_seconds = time.monotonic() - started
            chosen.finish()
            for_lag = self._mismatch.for_lag(rows, metrics.mismatch, trained=trained) if first else math.inf
            skipped = metrics.problem(learner.max_logprob_mismatch, for_lag)
            if skipped and skipped.cause == "mismatch":
                limit = self._ranks.share(on_policy_limit(self._config, self._model, metrics.mismatch))
                skipped = skipped if metrics.problem(limit, for_lag) else None
            if not skipped:
                outcomes = [bool(row.success) for row in rows if has_advantage(row)]
                norm, clipped_norm = self._clipping.clip(self._model.parameters(), outcomes)
                lr, skipped = self._step(metrics, norm)
        finally:
            self._optimizers.zero_grad()
        if skipped and skipped.cause == "not_finite":
            skipped = Skip(skipped.cause, skipped.reason + overflow_advice(self._config.model.dtype))
        found = noise.result() if noise and not skipped else None
        if found:
            self._rates.measured(found)
        rollout_ids = [
            row.rollout_id for part, out in zip(parts, chosen.left_out, strict=True) if not out for row in part.rows
        ]
        return _Done(metrics, norm, clipped_norm, packed, found, skipped, tuple(rollout_ids), pass_seconds, lr)

    def _passes(
        self,
        prepared: PackedStep,
        plan: BatchPlan,
        noise_seed: int | None,
        on_progress: Callable[[], None],
        loss_scale: float,
    ) -> _Gradient:
        """Replace the gradient in the parameters by that of a mini-batch. With a `noise_seed`, measure its noise."""
        model = self._model

        def scaled() -> _Gradient:
            packed = self._gradient.within_limit(prepared)
            noise = None if noise_seed is None else GradientNoise(model.parameters(), noise_seed, loss_scale)
            chosen = make_filter(model, self._config.learner, noise)
            chosen.proceed = self._ranks.proceed
            with fast_products(self._device, self._config.model.dtype, model):
                metrics = self._gradient.accumulate(packed, plan, chosen, self.trained_steps, on_progress, loss_scale)
            return _Gradient(packed, noise, chosen, metrics)

        model.zero_grad()
        gradient = self._guard.run(scaled)
        if loss_scale != 1:
            for parameter in model.parameters():
                if parameter.grad is not None:
                    parameter.grad.div_(loss_scale)
        return gradient

    def _overflowed(self, gradient: _Gradient) -> bool:
        """A loss that is not finite comes from the forward pass, which no loss scale changes."""
        return math.isfinite(gradient.metrics.total_loss) and not gradient_norm(self._model.parameters()).isfinite()

    def _step(self, metrics: StepMetrics, norm: float) -> tuple[float, Skip | None]:
        """Make a step with a gradient that had this norm. Return the rate, and the reason for a skip."""
        if not math.isfinite(norm) or not norm:  # momentum and weight decay would still move the weights
            cause: SkipCause = "not_finite" if norm else "zero_gradient"
            return 0.0, Skip(cause, f"the gradient norm is {norm} over {named(metrics.group_ids)}")
        peak, scale = self._control.rate(self.trained_steps), self._rates.scale(self.trained_steps, metrics)
        self._optimizers.step(scale * (peak / self._config.learner.base_lr))
        self._gradient.rounded.outdate()
        self.trained_steps += 1
        if self._average is not None:
            self._average.update()
        return scale * peak, None

    def _warn(self, step: int, metrics: StepMetrics, skipped: Skip | None, skips: Sequence[_Done]) -> None:
        clamped, tokens = int(metrics.clamped.sum()), int(metrics.tokens.sum())
        if skipped:
            log.warning("batch %d skipped: %s", step + 1, skipped.reason)
        else:
            for done in skips:
                log.warning("a mini-batch of batch %d skipped: %s", step + 1, done.skipped and done.skipped.reason)
        if clamped:
            log.warning("batch %d: the log-ratio of %d of %d tokens was clamped", step + 1, clamped, tokens)


def _nothing_usable(plan: BatchPlan, groups: Sequence[SampleGroup]) -> Skip | None:
    """Return why the batch is skipped if it has no rows to train on, and None otherwise."""
    if plan.rows:
        return None
    stale, silent = len(plan.fates[Disposition.STALE]), len(plan.fates[Disposition.ZERO_SIGNAL])
    left_out = len(plan.fates.get(Disposition.LEFT_OUT, ()))
    more = f" and {left_out} too little" * bool(left_out)
    more += f" ({named([g.id for g in groups])})" if groups else ""
    return Skip(
        "no_signal",
        f"no usable token: of {stale + silent + left_out} rollouts {stale} are stale and {silent} give no signal{more}",
    )


def _entropy(metrics: StepMetrics, plan: BatchPlan) -> float:
    """Return the mean entropy per response token. It is exact for tokens with a forward pass. For the other tokens
    -log-prob at sampling is used, whose mean is the entropy. If they were left out, the prompts on which all samples
    agree would not count."""
    surprise, tokens = plan.untrained
    total = tokens + float(metrics.tokens.sum())
    return (surprise + float(metrics.entropies.sum())) / total if total else 0.0


def _without(dispositions: dict[str, tuple[int, ...]], left: set[int]) -> dict[str, tuple[int, ...]]:
    """Return `dispositions` with the rollouts in `left`, which changed nothing, as zero_signal instead of trained."""
    planned = dispositions[Disposition.TRAINED]
    trained = tuple(rollout_id for rollout_id in planned if rollout_id not in left)
    silent = dispositions[Disposition.ZERO_SIGNAL] + tuple(rollout_id for rollout_id in planned if rollout_id in left)
    return {**dispositions, str(Disposition.TRAINED): trained, str(Disposition.ZERO_SIGNAL): silent}


def _mean(values: Sequence[float]) -> float:
    return sum(values) / len(values) if values else 0.0
