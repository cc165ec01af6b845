"""The peak learning rate of a run: measures some updates, and passes the results to the controller or the warning."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Mapping, Sequence
from statistics import fmean
from typing import Any, NamedTuple

import msgspec

from gvm_stream.config import Config
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.learning_rate.lr_bounds import rate_bounds
from gvm_stream.learner.learning_rate.lr_warning import RateWarning, WarningState
from gvm_stream.learner.learning_rate.measured_lr import MeasuredRate, RateState
from gvm_stream.learner.learning_rate.migrate import migrated
from gvm_stream.learner.learning_rate.probe_responses import ProbeResponses
from gvm_stream.learner.learning_rate.target_kl import BatchShape, warm_up
from gvm_stream.learner.learning_rate.update_kl import UpdateKl
from gvm_stream.learner.step.forward_backward import ForwardBackward
from gvm_stream.learner.step.out_of_memory import MemoryGuard
from gvm_stream.learner.step.step_metrics import StepMetrics
from gvm_stream.sample import SampleGroup

log = logging.getLogger(__name__)


class BatchKl(NamedTuple):
    """The measured update of a batch in nats per token, and the time that its measurement took."""

    kl: float | None = None
    target: float | None = None
    seconds: float = 0.0


class _Stored(msgspec.Struct):
    setting: float | str
    """`learner.lr`. With another value, the rate is measured or checked afresh."""
    measured: RateState
    given: WarningState
    mismatch: float


class RateControl:
    """All ranks make the same calls: `begin_batch`, then `before_update` and `after_update` for each mini-batch, and
    `end_batch`. With a given rate, the controller only decides when to measure."""

    def __init__(self, config: Config, passes: ForwardBackward, guard: MemoryGuard, ranks: Ranks) -> None:
        self._config, self._passes, self._guard, self._ranks = config, passes, guard, ranks
        self._learner, self._is_given = config.learner, config.learner.lr != "auto"
        self._measured, self._given, self._responses = MeasuredRate(), RateWarning(config.learner), ProbeResponses()
        self._parameters = passes.model.num_parameters()
        self._batch, self._found, self._logged = 0, BatchKl(), ""
        self._mismatch = 0.0
        """Greatest mismatch of a batch so far."""
        self._allowed_kl = math.inf
        self._groups: Sequence[SampleGroup] = ()
        self._trained: set[int] = set()
        self._pending: UpdateKl | None = None

    @property
    def warning(self) -> str:
        """Sentence on a given rate that is too high, or on a measured one that was; else empty."""
        return (self._given if self._is_given else self._measured).state.warning

    def rate(self, step: int) -> float:
        """Return the rate of optimiser step `step`, counted from 0, before the schedule."""
        return self._learner.base_lr if self._is_given else self._measured.peak * warm_up(self._learner, step)

    def affordable_updates(self, batches: int, groups: Sequence[SampleGroup], most: int) -> int:
        """Return the number of optimiser steps that the lag allows on a batch. A given rate was tuned for the most."""
        shape = self._shape(batches, groups, most)
        return shape.within_lag().updates if shape and not self._is_given else most

    def begin_batch(self, batch: int, batches: int, groups: Sequence[SampleGroup], updates: int) -> None:
        """`batches` is the length of the run, as far as it is known, and `updates` the number of this batch's optimiser
        steps."""
        self._batch, self._groups, self._trained, self._found = batch, groups, set(), BatchKl()
        if shape := self._shape(batches, groups, updates):
            bounds, self._allowed_kl = rate_bounds(shape), shape.allowed_kl
            self._measured.begin_batch(shape.target_kl, bounds)
            self._given.begin_batch(shape, bounds)

    def before_update(self, groups: Sequence[SampleGroup], on_progress: Callable[[], None]) -> None:
        """`groups` are those of the update. Only the first of a batch is measured."""
        due, self._pending = not self._trained and self._measured.is_due(self._batch), None
        self._trained |= {group.id for group in groups}
        if due and (rows := self._responses.beside(self._trained, self._groups, self._batch)):
            passes, started = self._passes, time.monotonic()
            self._pending = self._guard.run(
                lambda: UpdateKl(self._config, passes.model, self._ranks, passes.pack_rows(rows), on_progress)
            )
            self._found = BatchKl(seconds=time.monotonic() - started)

    def after_update(self, lr: float, step: int) -> None:
        """`lr` is the rate of optimiser step `step`, or 0 if it was skipped."""
        pending, self._pending, started = self._pending, None, time.monotonic()
        if pending and lr:
            moved, rate = self._guard.run(pending.result), lr / warm_up(self._learner, step)
            self._measured.observe(moved, rate)
            if self._is_given:
                self._given.observe(moved, rate, self._mismatch)
            seconds = self._found.seconds + time.monotonic() - started
            is_finite = math.isfinite(moved.kl)
            self._found = BatchKl(moved.kl, self._measured.state.kl, seconds) if is_finite else BatchKl(seconds=seconds)

    def end_batch(self, metrics: StepMetrics) -> BatchKl:
        """A batch's distance from its sampler shows at no cost that the policy may be moving too fast. The next batch
        is measured if that distance has jumped, or has crept beyond what is allowed."""
        if metrics.mismatch > 2 * self._mismatch > 0 or metrics.sampler_kl > self._allowed_kl:
            self._measured.state.due = max(self._measured.state.due, 1)
        self._mismatch = max(self._mismatch, metrics.mismatch)
        if self._is_given and self._trained:
            self._given.saw_sampler_kl(metrics.sampler_kl)
        if self.warning not in ("", self._logged):
            log.warning("%s", self.warning)
        self._responses.remember(self._groups, self._batch)
        self._groups, self._logged = (), self.warning
        return self._found

    def _shape(self, batches: int, groups: Sequence[SampleGroup], updates: int) -> BatchShape | None:
        if not (lengths := [one.num_loss_tokens for group in groups for one in group.rollouts]):
            return None
        lag, tokens = self._config.allocation.max_lag, max(1, fmean(lengths))
        return BatchShape(self._learner, len(lengths), tokens, updates, batches, lag, self._parameters)

    def state_dict(self) -> dict[str, Any]:
        stored = _Stored(self._learner.lr, self._measured.state, self._given.state, self._mismatch)
        return {"peak_rate": msgspec.msgpack.encode(stored)} | self._responses.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._responses.load_state_dict(state)
        if "peak_rate" in state:
            stored = msgspec.convert(migrated(msgspec.msgpack.decode(state["peak_rate"])), _Stored)
            if stored.setting == self._learner.lr:
                self._measured.state, self._given.state, self._mismatch = stored.measured, stored.given, stored.mismatch
