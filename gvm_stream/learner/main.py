"""Starts the learner process: it finds the checkpoints, joins the run, and hands over to the loop in `loop.py`."""

from __future__ import annotations

import logging
import os
import signal
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from types import FrameType

import msgspec
import torch
from transformers import PreTrainedModel
from transformers.utils.logging import disable_progress_bar

from gvm_stream.common.processes import timeline
from gvm_stream.common.processes.start_failures import failure_of
from gvm_stream.common.processes.system import keep_freed_memory
from gvm_stream.config import Config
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
from gvm_stream.learner.checkpoints.retention import MIN_KEPT, Retention, retention_notice
from gvm_stream.learner.checkpoints.save_and_load import (
    Checkpoint,
    complete_checkpoints,
    naming_damage,
    set_aside,
)
from gvm_stream.learner.distributed.ranks import Ranks, join_ranks
from gvm_stream.learner.distributed.sharding import SharedFeed
from gvm_stream.learner.fast_paths.fallback import FastPathCheck, check_fast_paths
from gvm_stream.learner.feed import Feed
from gvm_stream.learner.loop import Learner
from gvm_stream.learner.model import load_and_shard
from gvm_stream.learner.publishing.served_folder import ServedFolder
from gvm_stream.methods import load_methods
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.metrics.gpu import watch_gpu
from gvm_stream.stream.metrics.health import Health
from gvm_stream.stream.metrics.trackers import Tracked, open_trackers
from gvm_stream.stream.protocol.image_client import fetching_images, stop_fetching
from gvm_stream.stream.protocol.membership import Membership
from gvm_stream.stream.protocol.messages import Goodbye
from gvm_stream.stream.protocol.shared_config import shared_config_of

log = logging.getLogger(__name__)

PERMANENT = (ConfigError, DataError, ModelError, TrainingError, WeightsError)
"""Errors that a restart would only repeat."""
KEPT_BYTES = 2000 << 20
"""Amount of freed memory that a learner on a CPU keeps, since every step allocates gradients and activations again."""


def main(config: Config, *, resume: bool, membership: Membership | None = None, limit_given: bool = False) -> int:
    """Run the learner, or one rank under torchrun, and return its exit status: 0 if the run is over, and `INTERRUPTED`
    if a signal has ended only the learner. Raise GvmStreamError if anything else ends it. `limit_given` is
    `retention.limit_is_given`."""
    timeline.switch(timeline.MAIN, "join")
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
    sharded, nccl_address = config.learner.offload_state, config.stream.nccl_address
    with join_ranks(config.learner.device, sharded=sharded, nccl_address=nccl_address) as ranks, ExitStack() as stack:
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
            timeline.switch(timeline.MAIN, "set up")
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
            timeline.end(timeline.MAIN)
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
            with timeline.span(timeline.MAIN, "check the fast paths"):
                checked = check_fast_paths(config, ranks)
            with timeline.span(timeline.MAIN, "load the model"):
                model = load_and_shard(config.model.source, checked.config, ranks)
    return joined.result(), checked, model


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
