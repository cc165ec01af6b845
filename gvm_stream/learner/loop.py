"""The learner's loop: it publishes the first weights, and trains on batches until the allocator ends the run."""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import msgspec
from cachetools.func import ttl_cache
from transformers import PreTrainedModel

from gvm_stream.common.processes import timeline
from gvm_stream.common.processes.logs import Throttle, set_version
from gvm_stream.common.processes.start_failures import report_working
from gvm_stream.common.processes.system import return_freed_memory
from gvm_stream.config import UNLIMITED_STEPS, Config, EvalSection
from gvm_stream.errors import (
    TrainingError,
    WeightsError,
)
from gvm_stream.learner.checkpoints.best_model import BestModel
from gvm_stream.learner.checkpoints.save_and_load import (
    Checkpoint,
    read_trainer_state,
)
from gvm_stream.learner.checkpoints.schedule import Checkpointing
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.distributed.sharding import SharedFeed
from gvm_stream.learner.kernel_trace import KernelTrace
from gvm_stream.learner.model import load_and_shard
from gvm_stream.learner.monitoring import export_batch, export_pace
from gvm_stream.learner.publishing.publisher import Publisher
from gvm_stream.learner.publishing.served_folder import ServedFolder
from gvm_stream.learner.trainer import StepResult, Trainer
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.metrics.pace import Pace
from gvm_stream.stream.metrics.trackers import Log
from gvm_stream.stream.protocol.messages import Batch, Goodbye, StepDone, StepStats, TrainGroup
from gvm_stream.stream.report.diagnosis import DIVERGED, has_diverged
from gvm_stream.stream.weights.publish import delete_old_versions, published_versions

log = logging.getLogger(__name__)

DISK_INTERVAL_S = 30.0
"""Least time between two measurements of the run directory."""
TRIM_INTERVAL_S = 120.0
"""Least time between two returns of freed memory. The gaps in a CPU learner's heap grow from batch to batch, and taking
the pages back costs about a second for a small model."""


class Learner:
    """Trains from the newest of `checkpoints`, or from the base model, to the end of the run."""

    def __init__(
        self,
        config: Config,
        feed: SharedFeed,
        metrics: Metrics,
        track: Log,
        checkpoints: Sequence[Checkpoint],
        committed: int,
        ranks: Ranks,
        model: PreTrainedModel | None = None,
        warning: str = "",
        folder: ServedFolder | None = None,
        *,
        limit_given: bool = False,
    ) -> None:
        """`checkpoints` are those from which the run continues, newest first. `committed` is the number of batches
        whose results the allocator has saved. Batches between the newest checkpoint and `committed` were trained on by
        a learner that died; training on them again gives the same model. `model` may be loaded already. `warning`
        is reported with every batch. Rank 0 may have a `folder` for the weights."""
        root = Path(config.run.dir)
        self._folder = folder
        self._config, self._feed, self._metrics, self._committed = config, feed, metrics, committed
        self._track, self._ranks, self._warning = track, ranks, warning
        self._steps = feed.steps or config.run.steps
        self._expected = self._steps if self._steps < UNLIMITED_STEPS else 1
        """Expected number of batches of the run, whose budgets may end it before `_steps`."""
        checkpoint = checkpoints[0] if checkpoints else None
        model = model or load_and_shard(str(checkpoint.path) if checkpoint else config.model.source, config, ranks)
        self._trainer = Trainer(config, model, ranks, root)
        self._model = model
        self._saving = Checkpointing(config, model, self._trainer, feed, ranks, checkpoints, limit_given=limit_given)
        self._saver = self._saving.saver
        self._open_publisher()
        self._step = 0
        self._progress = Throttle()
        self._trimmed_at = time.monotonic()
        self._history: list[StepStats] = []
        self._changed = False
        """True if the weights have changed since the newest version was published."""
        # Versions always increase, because producers may have some that were published after the checkpoint,
        # and the allocator may wait for one that was never written.
        self._version = max([feed.version, *ranks.share(published_versions(self._published))])
        if checkpoint:
            state = self._trainer.state_dict()
            read_trainer_state(checkpoint.path, state, ranks)
            self._trainer.load_state_dict(state)
            self._step = checkpoint.step
            self._version = max(self._version, checkpoint.version)
            log.info("continuing from %s", checkpoint.path)
        self._saving.begin(self._steps)
        self._kernels = KernelTrace(self._step, config.learner.device, feed.busy, wanted=ranks.first)
        self._pace, self._folder_warning = Pace(time.monotonic()), ""
        metrics.at_scrape(partial(export_pace, metrics, self._pace))
        if ranks.first:
            metrics.at_scrape(ttl_cache(ttl=DISK_INTERVAL_S)(self._export_disk))
        if self._step < committed:
            log.info("batches %d to %d are trained on again", self._step + 1, committed)

    def run(self) -> None:
        feed = self._feed
        self._saving.plan_copies(self._publisher)
        if self._step == self._committed:
            self._publish()
        with feed.busy(), timeline.span(timeline.MAIN, "warm up"):
            self._trainer.warm_up()
        while self._step < self._steps:
            asked_at = time.monotonic()
            self._kernels.before_batch(self._step, self._steps)  # as a wait, its time is no cost of training
            with self._metrics.timing("gvm_learner_wait_seconds"), timeline.span(timeline.MAIN, "wait for a batch"):
                batch = feed.batch(self._step)
            if batch is None:
                if self._recover():
                    continue
                break
            if batch.last:
                self._steps = self._best.steps = batch.step + 1
            if self._ranks.first:
                with feed.busy():
                    self._best.evaluated(batch.evaluated)
            self._train(batch, time.monotonic() - asked_at)
            if self._at_the_end or self._saving.is_due(self._step):
                self._save()
            elif self._saving.is_due_by_time(time.monotonic() - asked_at):
                self._save(timed=True)
            self._trim_memory()
        self._kernels.close()
        timeline.begin(timeline.MAIN, "wait for the end")
        self._publisher.wait()
        while self._at_the_end:
            feed.wait_for_stop()
            if not self._recover():
                break
        if self._saving.step < self._step:
            self._save()
        with feed.busy():
            self._saver.wait()
        if feed.problem:
            raise feed.problem
        feed.wait_for_acks(self._config.stream.silence_s)
        if feed.stop:
            with feed.busy():
                self._best.wait()
                self._best.evaluated(feed.stop.evaluated)
                self._best.wait()
            if feed.stop.final:
                self._saver.finish()
                delete_old_versions(Path(self._config.run.dir) / "weights")
        feed.send(Goodbye(reason=feed.end))
        log.info("learner ends: %s", feed.end)

    def close(self) -> None:
        """Wait for files that are being written. The feed announces them, so it must be closed later."""
        self._kernels.close()
        self._publisher.close()
        self._best.close()
        self._saver.close()

    def _open_publisher(self) -> None:
        config, feed, root = self._config, self._feed, Path(self._config.run.dir)
        if self._folder and self._folder.is_lost:  # while the model was loaded
            self._folder.move_to_run_directory()
        self._published = self._ranks.share(self._folder.path if self._folder else root / "weights")
        self._saving.weights_elsewhere = self._published != root / "weights"
        self._best = BestModel(
            root,
            config.eval if feed.evaluate_every is None else EvalSection(every_steps=feed.evaluate_every),
            self._steps,
            lambda to: self._saver.describe(to, config.model.dtype),
            self._saver.write_adapter,
            self._published,
        )
        self._publisher = Publisher(config, self._published, self._model, feed, self._ranks, self._best.announcement)
        feed.watch(lambda: self._publisher.trouble() or self._publisher.is_file_missing())

    def _recover(self) -> bool:
        """Publish anew if engines cannot get the newest weights, and return whether: in a file if they are on the GPU
        alone, or else in the run directory. If they could not be written there either, save a checkpoint and raise
        WeightsError."""
        self._publisher.wait()
        trouble, failed = self._ranks.share((self._publisher.trouble(), bool(self._publisher.failure)))
        if not trouble:
            if missing := self._publisher.is_file_missing():
                self._publish()
            return missing
        if failed and not self._saving.weights_elsewhere:
            if self._saving.step < self._step:
                self._save()
            self._saver.wait()
            raise WeightsError(trouble)
        self._folder_warning = f"weights are now published in the run directory, since {trouble}"
        log.warning("%s", self._folder_warning)
        with self._feed.busy():
            self._best.wait()
            self._best.close()
            self._publisher.close()
            if self._folder:
                self._folder.move_to_run_directory()
        self._open_publisher()
        if self._step >= self._committed:
            self._publish()
        return True

    def _train(self, batch: Batch, waited_s: float) -> None:
        if batch.new_reward:
            self._trainer.forget_rewards()
            self._history.clear()
        self._expected = min(self._steps, batch.steps or self._steps)
        with timeline.span(timeline.MAIN, "train", batch=batch.step + 1):
            result = self._trainer.train(batch.step, batch.groups, self._working, self._expected)
        report_working()
        self._step += 1
        self._history.append(result.stats)
        if self._progress.due() or self._at_the_end:
            figures = result.stats.reward_mean, result.stats.grad_norm, result.stats.seconds, waited_s
            log.info("batch %d: reward %.3f, grad norm %.3g, took %.1f s after a wait of %.1f s", self._step, *figures)
        if batch.step >= self._committed:
            self._changed |= result.trained
            due = self._changed and self._step % self._config.learner.publish_every == 0
            evaluated = self._best.is_evaluated(self._step)
            due = due or evaluated  # also after a skipped batch, since they may be the best
            self._report(batch, result, waited_s, self._version + (due or self._changed))
            if result.trained and not self._at_the_end:  # a skipped batch may end the run below
                self._feed.ask_ahead(self._step)
            if due:
                self._publish(batch.groups if result.trained else (), needs_file=evaluated)
            export_batch(self._metrics, self._pace, batch, result, self._config.allocation.max_lag)
            self._track(self._step, self._metrics.scalars())
        elif self._step == self._committed:
            self._publish()
        faulty = result.cause in ("not_finite", "mismatch")  # the allocator judges batches without a signal
        if faulty and self._trainer.skipped_in_a_row >= self._config.learner.max_skipped:
            self._save()
            self._saver.wait()
            raise TrainingError(
                f"{self._trainer.skipped_in_a_row} batches in a row gave no usable gradient, the last because of "
                f"{result.reason}" + (f"; {DIVERGED}" if has_diverged(self._history) else "")
            )

    def _trim_memory(self) -> None:
        if self._config.learner.device == "cpu" and time.monotonic() > self._trimmed_at + TRIM_INTERVAL_S:
            return_freed_memory()
            self._trimmed_at = time.monotonic()

    def _working(self) -> None:
        self._feed.working()
        self._metrics.progress()

    @property
    def _at_the_end(self) -> bool:
        return self._step == self._steps

    @timeline.span(timeline.MAIN, "publish weights")
    def _publish(self, groups: Sequence[TrainGroup] = (), *, needs_file: bool = True) -> None:
        """The last version is only evaluated, so it has the average of the weights if there is one."""
        started = time.monotonic()
        self._version, self._changed = self._version + 1, False
        set_version(self._version)
        with self._feed.busy(), self._trainer.averaged() if self._at_the_end else nullcontext():
            self._publisher.publish(
                self._version,
                self._step,
                copy=self._saving.copies,
                groups=groups,
                rounded=self._trainer.rounded_weights(),
                needs_file=needs_file,
            )
        self._metrics.observe("gvm_publish_seconds", time.monotonic() - started)

    @timeline.span(timeline.MAIN, "checkpoint")
    def _save(self, *, timed: bool = False) -> None:
        self._saving.save(self._step, self._version, self._publisher, timed=timed, last=self._at_the_end)

    def _export_disk(self) -> None:
        batch_s = self._pace.read(time.monotonic())[0]
        self._metrics.set("gvm_disk_needed_bytes", self._saving.needed_bytes(self._expected, batch_s))

    def _report(self, batch: Batch, result: StepResult, waited_s: float, version: int) -> None:
        warning = "; ".join(
            filter(None, (self._warning, self._publisher.warning, self._saving.warning, self._folder_warning))
        )
        stats = msgspec.structs.replace(result.stats, wait_seconds=waited_s, warning=warning)
        self._feed.send(
            StepDone(
                step=batch.step,
                version=version,
                trained=result.trained,
                reason=result.reason,
                fates=result.fates,
                energies=result.energies,
                stats=stats,
            )
        )
