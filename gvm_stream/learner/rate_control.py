"""Measures some updates of a run, and passes the results to its peak learning rate."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from statistics import fmean
from typing import Any, NamedTuple

from msgspec.structs import replace

from gvm_stream.config import Config
from gvm_stream.learner.forward_backward import ForwardBackward
from gvm_stream.learner.optimizers.lr_bounds import rate_bounds
from gvm_stream.learner.optimizers.measured_lr import PeakRate, target_share
from gvm_stream.learner.optimizers.sampler_kl import LagLimit
from gvm_stream.learner.out_of_memory import MemoryGuard
from gvm_stream.learner.probe_responses import ProbeResponses
from gvm_stream.learner.ranks import Ranks
from gvm_stream.learner.step_metrics import StepMetrics
from gvm_stream.learner.update_kl import UpdateKl
from gvm_stream.sample import SampleGroup


class BatchKl(NamedTuple):
    """The last measured update of a batch in nats per token, and the time that all its measurements took."""

    kl: float | None = None
    target: float | None = None
    seconds: float = 0.0


class RateControl:
    """All ranks make the same calls: `begin_batch`, then `before_update` and `after_update` for each mini-batch, and
    `end_batch`."""

    def __init__(self, config: Config, passes: ForwardBackward, guard: MemoryGuard, ranks: Ranks) -> None:
        self._config, self._passes, self._guard, self._ranks = config, passes, guard, ranks
        self.peak, self._responses = PeakRate(config.learner), ProbeResponses()
        self._parameters = passes.model.num_parameters()
        self._batch, self._found = 0, BatchKl()
        self._groups: Sequence[SampleGroup] = ()
        self._trained: set[int] = set()
        self._pending: UpdateKl | None = None

    def begin_batch(self, batch: int, batches: int, groups: Sequence[SampleGroup], updates: int = 0) -> None:
        """`batches` is the length of the run, as far as it is known. `updates` is the number of this batch's optimiser
        steps, if it is not `learner.mini_batches`."""
        lengths, learner = [one.num_loss_tokens for group in groups for one in group.rollouts], self._config.learner
        self._batch, self._groups, self._trained, self._found = batch, groups, set(), BatchKl()
        if lengths:
            merged = replace(learner, mini_batches=updates or learner.mini_batches)
            rollouts = len(lengths) / merged.mini_batches
            bounds = rate_bounds(learner, self._parameters, fmean(lengths), rollouts)
            lag = LagLimit.of(learner, self._config.allocation.max_lag, max(1, fmean(lengths)))
            self.peak.begin_batch(bounds, target_share(merged, rollouts, batches), lag)

    def before_update(self, groups: Sequence[SampleGroup], on_progress: Callable[[], None]) -> None:
        """`groups` are those of the update."""
        due, self._pending = self.peak.is_due(self._batch, first=not self._trained), None
        self._trained |= {group.id for group in groups}
        if due and (rows := self._responses.beside(self._trained, self._groups, self._batch)):
            passes, started = self._passes, time.monotonic()
            self._pending = self._guard.run(
                lambda: UpdateKl(self._config, passes.model, self._ranks, passes.pack_rows(rows), on_progress)
            )
            self._count_time(started)

    def after_update(self, lr: float, step: int) -> None:
        """`lr` is the rate of optimiser step `step`, or 0 if it was skipped."""
        pending, self._pending, started = self._pending, None, time.monotonic()
        if pending and lr:
            moved = self._guard.run(pending.result)
            target = self.peak.observe(moved, lr, step)
            if math.isfinite(moved.kl):
                self._found = self._found._replace(kl=moved.kl, target=target)
            self._count_time(started)

    def end_batch(self, metrics: StepMetrics) -> BatchKl:
        self.peak.saw_mismatch(metrics.mismatch)
        self.peak.saw_sampler_kl(metrics.sampler_kl, first=not self._batch)
        self._responses.remember(self._groups, self._batch)
        self._groups = ()
        return self._found

    def state_dict(self) -> dict[str, Any]:
        return self.peak.state_dict() | self._responses.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.peak.load_state_dict(state)
        self._responses.load_state_dict(state)

    def _count_time(self, started: float) -> None:
        self._found = self._found._replace(seconds=self._found.seconds + time.monotonic() - started)
