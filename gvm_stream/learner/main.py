"""The learner process: it joins the run, publishes the first weights, and trains until the allocator ends the run."""

from __future__ import annotations

import logging
import math
import os
import signal
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from types import FrameType

import msgspec
import torch
from cachetools.func import ttl_cache
from transformers import PreTrainedModel
from transformers.utils.logging import disable_progress_bar

from gvm_stream.config import UNLIMITED_STEPS, Config, EvalSection
from gvm_stream.diagnosis import DIVERGED, has_diverged
from gvm_stream.errors import (
    INTERRUPTED,
    ConfigError,
    DataError,
    GvmStreamError,
    ModelError,
    RunOver,
    TrainingError,
    WaitInterrupted,
    WeightsError,
)
from gvm_stream.learner.best import BestModel
from gvm_stream.learner.checkpoint import (
    Checkpoint,
    Saver,
    complete_checkpoints,
    naming_damage,
    read_trainer_state,
    set_aside,
)
from gvm_stream.learner.distributed import SharedFeed
from gvm_stream.learner.fast_paths import FastPathCheck, check_fast_paths
from gvm_stream.learner.feed import Feed
from gvm_stream.learner.model import load_and_shard
from gvm_stream.learner.model_card import trained_files
from gvm_stream.learner.monitoring import export_batch, export_pace
from gvm_stream.learner.publisher import Publisher
from gvm_stream.learner.ranks import Ranks, join_ranks
from gvm_stream.learner.retention import MIN_KEPT, Retention, retention_notice
from gvm_stream.learner.served_folder import ServedFolder
from gvm_stream.learner.trainer import StepResult, Trainer
from gvm_stream.methods import load_methods
from gvm_stream.metrics import Metrics
from gvm_stream.metrics.gpu import watch_gpu
from gvm_stream.metrics.health import Health
from gvm_stream.metrics.pace import Pace
from gvm_stream.metrics.trackers import Log, Tracked, open_trackers
from gvm_stream.processes.attempts import failure_of, report_working
from gvm_stream.processes.logs import Throttle, set_version
from gvm_stream.processes.system import available_memory, keep_freed_memory, return_freed_memory
from gvm_stream.sizing.disk_needs import bytes_to_come, checkpoint_bytes, checkpoints_at_once
from gvm_stream.sizing.memory_needs import copy_bytes
from gvm_stream.weights.publish import delete_old_versions, published_versions
from gvm_stream.wire.images import fetching_images, stop_fetching
from gvm_stream.wire.membership import Membership
from gvm_stream.wire.messages import Batch, Checkpointed, Goodbye, StepDone, StepStats, TrainGroup
from gvm_stream.wire.shared_config import shared_config_of

log = logging.getLogger(__name__)

PERMANENT = (ConfigError, DataError, ModelError, TrainingError, WeightsError)
"""Errors that a restart would only repeat."""
NO_ROOM = (
    "the disk has no room for a checkpoint every learner.checkpoint_s = {:g} s, so a crash may cost more than that"
)
DISK_INTERVAL_S = 30.0
"""Least time between two measurements of the run directory."""
KEPT_BYTES = 2000 << 20
"""Amount of freed memory that a learner on a CPU keeps, since every step allocates gradients and activations again."""


def main(config: Config, *, resume: bool, membership: Membership | None = None, limit_given: bool = False) -> int:
    """Run the learner, or one rank under torchrun, and return its exit status: 0 if the run is over, and `INTERRUPTED`
    if a signal has ended only the learner. Raise GvmStreamError if anything else ends it. `limit_given` is
    `retention.limit_is_given`."""
    disable_progress_bar()
    config = on_own_device(config)
    resume |= os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"
    # Shapes change with every pass, and blocks of a fixed size would leave gaps.
    if not {"PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF"} & os.environ.keys():
        os.environ["PYTORCH_CUDA_ALLOC_CONF"] = "expandable_segments:True"
    if config.learner.device == "cpu":
        keep_freed_memory(KEPT_BYTES)
    torch.set_num_threads(config.learner.threads)
    torch.set_float32_matmul_precision("high")  # TF32 on GPUs, several times as fast; nothing else on CPUs
    torch.manual_seed(config.run.seed)
    load_methods(config, "all")  # raises an error for a user's class that cannot be imported, before anything waits
    with join_ranks(config.learner.device, sharded=config.learner.offload_state) as ranks, ExitStack() as stack:
        stack.enter_context(fetching_images(config, "learner"))
        root = Path(config.run.dir)
        checkpoints = ranks.share(_checkpoints(config, resume=resume) if ranks.first else [])
        metrics, health = Metrics("learner"), Health(config.stream.progress_s)
        health.waiting_for = "the allocator"
        feed: Feed | None = None
        if ranks.first:
            membership = membership or Membership(config, "learner")
            feed = stack.enter_context(_feed(config, checkpoints, health, ranks, membership))
            metrics.watch_disk(root)
            watch_gpu(metrics, config.learner.device)
            stack.enter_context(metrics.serve(config.metrics, health))
        else:  # rank 0 decides when to stop, and writes the log
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            signal.signal(signal.SIGINT, signal.SIG_IGN)
            logging.getLogger().setLevel(logging.ERROR)
        shared = SharedFeed(feed, ranks)
        with naming_damage(root / "checkpoints", checkpoints):
            alone_and_new = ranks.size == 1 and not checkpoints
            try:
                (start, committed), checked, model = (
                    _join_and_load(config, shared, ranks) if alone_and_new else (shared.join(), None, None)
                )
            except (RunOver, WaitInterrupted) as end:
                log.info("learner ends: %s", end)
                return end.exit_status
        health.waiting_for = "its model"
        trackers = config.metrics.trackers if ranks.first else ()
        track = stack.enter_context(open_trackers(trackers, Tracked(root, "learner", msgspec.to_builtins(config))))
        try:
            behind = history(checkpoints, start, committed)
            folder = None
            if ranks.first:  # only now, since a refused learner must not touch the files of a living one
                folder = stack.enter_context(closing(ServedFolder(config, resume=shared.version >= 0)))
                set_aside(root / "checkpoints", start)
                if notice := retention_notice(config, given=limit_given):
                    level = logging.WARNING if notice.startswith("warning: ") else logging.INFO
                    log.log(level, "%s", notice.removeprefix("warning: "))
            with shared.busy():
                config, warnings = checked or check_fast_paths(config, ranks)
                learner = Learner(
                    config,
                    shared,
                    metrics,
                    track,
                    behind,
                    committed,
                    ranks,
                    model,
                    "; ".join(warnings),
                    folder,
                    limit_given=limit_given,
                )
            health.waiting_for = ""
            with closing(learner):
                learner.run()
        except Exception as error:
            if isinstance(error, PERMANENT) or shared.stop:  # the run must not wait for a new learner
                shared.send(Goodbye(reason=failure_of(error).cause, failed=True))
            raise
        if folder and not shared.stop:
            folder.keep()
            return INTERRUPTED
        return 0


def _join_and_load(
    config: Config, feed: SharedFeed, ranks: Ranks
) -> tuple[tuple[int, int], FastPathCheck | None, PreTrainedModel | None]:
    """Check the fast paths and load the model of a new run while the allocator prepares the prompts. There is no model
    if that fails: the error is raised by the next attempt, when the allocator can be told."""
    checked = model = None
    with ThreadPoolExecutor(1, "join") as thread:
        joined = thread.submit(feed.join)
        with feed.busy(), suppress(GvmStreamError):
            checked = check_fast_paths(config, ranks)
            model = _load(config.model.source, checked.config, ranks)
    return joined.result(), checked, model


def _load(source: str, config: Config, ranks: Ranks) -> PreTrainedModel:
    return load_and_shard(source, config, ranks, gradient_checkpointing=config.learner.gradient_checkpointing)


def on_own_device(config: Config) -> Config:
    """Return the configuration without the number of a GPU if torchrun has started several ranks, one on each GPU."""
    if int(os.environ.get("WORLD_SIZE", "1")) == 1 or not config.learner.device.startswith("cuda"):
        return config
    return msgspec.structs.replace(config, learner=msgspec.structs.replace(config.learner, device="cuda"))


def _checkpoints(config: Config, *, resume: bool) -> list[Checkpoint]:
    """Return the checkpoints from which the run may continue. Raise ConfigError if there are some without `resume`."""
    root, retention = Path(config.run.dir), Retention(config.learner.keep_checkpoints, config.learner.keep_every)
    if resume:  # one more than it keeps, since the allocator may not have heard of the newest
        return complete_checkpoints(root / "checkpoints", MIN_KEPT + 1 if retention.for_resume == MIN_KEPT else None)
    if (root / "checkpoints").exists():
        raise ConfigError(
            f'run.dir = "{root}" holds checkpoints already: continue that run with --resume, or choose another folder'
        )
    return []


def history(checkpoints: Sequence[Checkpoint], start: int, committed: int) -> list[Checkpoint]:
    """Return the checkpoints, newest first, of the run that continues from batch `start`.

    Raise ModelError if there is none of that batch, or if an allocator that has lost its state would begin the run
    again. The learner is at most one batch ahead of the `committed` ones.
    """
    behind = [c for c in checkpoints if c.step <= start]
    if start and (not behind or behind[0].step != start):
        raise ModelError(f"the allocator continues from batch {start}, for which there is no checkpoint")
    if checkpoints and not behind and checkpoints[-1].step > committed + 1:
        raise ModelError(
            f"the allocator knows of {committed} batches, and the oldest checkpoint was saved after "
            f"{checkpoints[-1].step}: it has lost the state of the run. Begin a new run with model.path = "
            f'"{checkpoints[0].path}"'
        )
    return behind


@contextmanager
def _feed(
    config: Config, checkpoints: Sequence[Checkpoint], health: Health, ranks: Ranks, membership: Membership
) -> Iterator[Feed]:
    """Open the connection to the allocator. The first signal interrupts its waits, and the second ends the process.
    Under torchrun, further signals change nothing: Ctrl-C arrives twice there, from the terminal and from torchrun."""
    feed = Feed(
        config.stream,
        name="learner",
        shared_config=shared_config_of(config),
        checkpoints=tuple(c.step for c in checkpoints),
        health=health,
        membership=membership,
    )

    def interrupt(number: int, frame: FrameType | None) -> None:
        if feed.interrupted and ranks.size == 1:
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        feed.interrupted = True
        stop_fetching()

    signal.signal(signal.SIGTERM, interrupt)
    signal.signal(signal.SIGINT, interrupt)
    with closing(feed):
        yield feed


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
        model = model or _load(str(checkpoint.path) if checkpoint else config.model.source, config, ranks)
        self._trainer = Trainer(config, model, ranks, root)
        sizes = [(parameter.numel(), parameter.requires_grad) for parameter in model.parameters()]
        counts = sum(n for n, _ in sizes), sum(n for n, trained in sizes if trained)
        self._copy_bytes = copy_bytes(config, *counts)
        self._copies = True
        """True if weights and checkpoints are written from copies in main memory, while training continues."""
        self._saver = Saver(
            root / "checkpoints",
            model,
            config.model.source,
            config.learner.keep_checkpoints,
            ranks,
            complete=[c.step for c in checkpoints],
            announce=lambda steps: feed.post(Checkpointed(steps=steps)),
            failed=feed.interrupt,  # the allocator may be waiting for this checkpoint, and the learner for it
            description=lambda: trained_files(config, root),
            every=config.learner.keep_every,
            given=limit_given,
        )
        self._model = model
        self._open_publisher()
        self._step = self._saved = 0
        self._progress = Throttle()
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
            self._step = self._saved = checkpoint.step
            self._version = max(self._version, checkpoint.version)
            log.info("continuing from %s", checkpoint.path)
        every = config.learner.checkpoint_every
        saves = math.ceil(self._steps / every) - self._step // every if self._step < self._steps else 0
        self._bytes_to_come = partial(bytes_to_come, config, *counts, self._steps)
        self._saver.check_saving(self._trainer.state_dict(), saves, self._other_bytes())
        self._saved_at, self._disk_warning, self._folder_warning = time.monotonic(), "", ""
        self._pace = Pace(self._saved_at)
        metrics.at_scrape(partial(export_pace, metrics, self._pace))
        if ranks.first:
            metrics.at_scrape(ttl_cache(ttl=DISK_INTERVAL_S)(self._export_disk))
        if self._step < committed:
            log.info("batches %d to %d are trained on again", self._step + 1, committed)

    def run(self) -> None:
        feed = self._feed
        self._plan_copies()
        if self._step == self._committed:
            self._publish()
        while self._step < self._steps:
            asked_at = time.monotonic()
            with self._metrics.timing("gvm_learner_wait_seconds"):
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
            due = self._step % self._config.learner.checkpoint_every == 0 or self._saver.retention.is_due(self._step)
            if due or self._at_the_end:
                self._save()
            else:
                self._save_by_time(time.monotonic() - asked_at)
        self._publisher.wait()
        while self._at_the_end:
            feed.wait_for_stop()
            if not self._recover():
                break
        if self._saved < self._step:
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
        self._publisher.close()
        self._best.close()
        self._saver.close()

    def _open_publisher(self) -> None:
        config, feed, root = self._config, self._feed, Path(self._config.run.dir)
        if self._folder and self._folder.is_lost:  # while the model was loaded
            self._folder.move_to_run_directory()
        self._published = self._ranks.share(self._folder.path if self._folder else root / "weights")
        self._elsewhere = self._published != root / "weights"
        self._best = BestModel(
            root,
            config.eval if feed.evaluate_every is None else EvalSection(every_steps=feed.evaluate_every),
            self._steps,
            lambda to: self._saver.describe(to, config.model.dtype),
            self._saver.write_adapter,
            self._published,
        )
        self._publisher = Publisher(config, self._published, self._model, feed, self._ranks, self._best.announcement)
        feed.watch(self._publisher.trouble)

    def _recover(self) -> bool:
        """Publish anew, in the run directory, if engines cannot get the newest weights, and return whether. If they
        could not be written there either, save a checkpoint and raise WeightsError."""
        self._publisher.wait()
        trouble, failed = self._ranks.share((self._publisher.trouble(), bool(self._publisher.failure)))
        if not trouble:
            return False
        if failed and not self._elsewhere:
            if self._saved < self._step:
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

    def _other_bytes(self) -> int:
        return self._bytes_to_come(elsewhere=self._elsewhere)

    def _train(self, batch: Batch, waited_s: float) -> None:
        if batch.new_reward:
            self._trainer.forget_rewards()
            self._history.clear()
        self._expected = min(self._steps, batch.steps or self._steps)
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
            if due or self._best.is_evaluated(self._step):  # also after a skipped batch, since they may be the best
                self._publish(batch.groups if result.trained else ())
            self._report(batch, result, waited_s)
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

    def _working(self) -> None:
        self._feed.working()
        self._metrics.progress()

    @property
    def _at_the_end(self) -> bool:
        return self._step == self._steps

    def _publish(self, groups: Sequence[TrainGroup] = ()) -> None:
        """The last version is only evaluated, so it has the average of the weights if there is one."""
        started = time.monotonic()
        self._version, self._changed = self._version + 1, False
        set_version(self._version)
        with self._feed.busy(), self._trainer.averaged() if self._at_the_end else nullcontext():
            self._publisher.publish(self._version, self._step, copy=self._copies, groups=groups)
        self._metrics.observe("gvm_publish_seconds", time.monotonic() - started)

    def _save_by_time(self, batch_s: float) -> None:
        """Save if a further batch of `batch_s` seconds would exceed `learner.checkpoint_s`. Rank 0 decides."""
        limit = self._config.learner.checkpoint_s
        if not (limit and self._ranks.share(time.monotonic() + batch_s > self._saved_at + limit)):
            return
        with self._feed.busy():
            self._saver.wait()
        if self._ranks.share(self._saver.has_room(self._other_bytes())):
            self._save(timed=True)
        else:
            self._saved_at, self._disk_warning = time.monotonic(), NO_ROOM.format(limit)
            log.warning("%s", self._disk_warning)

    def _export_disk(self) -> None:
        batch_s = self._pace.read(time.monotonic())[0]
        count = checkpoints_at_once(self._config, self._expected, self._expected * batch_s if batch_s > 0 else 0)
        count += len(self._saver.retention.protected)
        checkpoints = max(0, count * self._saver.size - checkpoint_bytes(self._config))
        self._metrics.set("gvm_disk_needed_bytes", checkpoints + self._other_bytes())

    def _save(self, *, timed: bool = False) -> None:
        with self._feed.busy(), self._trainer.averaged():
            self._saver.wait()
            self._plan_copies()
            copy = self._copies and not (self._at_the_end and self._config.learner.device == "cpu")  # nothing waits
            state = self._trainer.state_dict()
            self._saver.save(self._step, self._version, state, copy=copy, timed=timed, last=self._at_the_end)
            if self._at_the_end:
                self._saver.wait()
        self._saved, self._saved_at = self._step, time.monotonic()

    def _plan_copies(self) -> None:
        """Do without copies from now on if they would take more than half of the main memory that is available."""
        return_freed_memory()
        available = min(self._ranks.gather(available_memory()))
        if self._copies and 2 * self._copy_bytes > available:
            self._copies = False
            self._publisher.release()
            log.info(
                "%.1f GiB of main memory are available, and copies of weights and checkpoints would take %.1f: "
                "training waits while they are written",
                *(available / 2**30, self._copy_bytes / 2**30),
            )

    def _report(self, batch: Batch, result: StepResult, waited_s: float) -> None:
        warning = "; ".join(
            filter(None, (self._warning, self._publisher.warning, self._disk_warning, self._folder_warning))
        )
        stats = msgspec.structs.replace(result.stats, wait_seconds=waited_s, warning=warning)
        self._feed.send(
            StepDone(
                step=batch.step,
                version=self._version + self._changed,
                trained=result.trained,
                reason=result.reason,
                fates=result.fates,
                energies=result.energies,
                stats=stats,
            )
        )
        export_batch(self._metrics, self._pace, batch, result, self._config.allocation.max_lag)
        self._track(self._step, self._metrics.scalars())
