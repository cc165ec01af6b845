"""When the learner saves a checkpoint, and whether disk and main memory have room for it. `save_and_load.py` writes
it."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Sequence
from pathlib import Path

from transformers import PreTrainedModel

from gvm_stream.common.processes.system import available_memory, return_freed_memory
from gvm_stream.config import Config
from gvm_stream.learner.checkpoints.model_card import trained_files
from gvm_stream.learner.checkpoints.save_and_load import (
    Checkpoint,
    Saver,
)
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.distributed.sharding import SharedFeed
from gvm_stream.learner.publishing.publisher import Publisher
from gvm_stream.learner.trainer import Trainer
from gvm_stream.stream.protocol.messages import Checkpointed
from gvm_stream.stream.sizing.disk_needs import bytes_to_come, checkpoint_bytes, checkpoints_at_once
from gvm_stream.stream.sizing.memory_needs import copy_bytes

log = logging.getLogger(__name__)

NO_ROOM = (
    "the disk has no room for a checkpoint every learner.checkpoint_s = {:g} s, so a crash may cost more than that"
)
CPU_COPY_BYTES = 1 << 29
"""Largest copies of a learner on a CPU. They would add to its peak, and writing takes far less time than a batch."""


class Checkpointing:
    """All ranks must call its methods together, except `needed_bytes`."""

    def __init__(
        self,
        config: Config,
        model: PreTrainedModel,
        trainer: Trainer,
        feed: SharedFeed,
        ranks: Ranks,
        checkpoints: Sequence[Checkpoint],
        *,
        limit_given: bool,
    ) -> None:
        """`checkpoints` are those from which the run continues, newest first."""
        self._config, self._trainer, self._feed, self._ranks = config, trainer, feed, ranks
        root, sizes = Path(config.run.dir), [(one.numel(), one.requires_grad) for one in model.parameters()]
        self._counts = sum(n for n, _ in sizes), sum(n for n, trained in sizes if trained)
        self._copy_bytes = copy_bytes(config, *self._counts)
        self.copies = config.learner.device != "cpu" or self._copy_bytes <= CPU_COPY_BYTES
        """True if weights and checkpoints are written from copies in main memory, while training continues."""
        self.step = checkpoints[0].step if checkpoints else 0
        """Number of batches in the newest checkpoint."""
        self.weights_elsewhere, self.warning = False, ""
        self.saver = Saver(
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

    def begin(self, steps: int) -> None:
        """Check that the checkpoints of a run of so many batches can be saved, and start the clock."""
        self._steps, every = steps, self._config.learner.checkpoint_every
        saves = math.ceil(steps / every) - self.step // every if self.step < steps else 0
        self.saver.check_saving(self._trainer.state_dict(), saves, self._other_bytes())
        self._saved_at = time.monotonic()

    def is_due(self, step: int) -> bool:
        return step % self._config.learner.checkpoint_every == 0 or self.saver.retention.is_due(step)

    def is_due_by_time(self, batch_s: float) -> bool:
        """Return whether a further batch of `batch_s` seconds would exceed `learner.checkpoint_s`, and the disk has
        room. Rank 0 decides."""
        limit = self._config.learner.checkpoint_s
        if not (limit and self._ranks.share(time.monotonic() + batch_s > self._saved_at + limit)):
            return False
        with self._feed.busy():
            self.saver.wait()
        if not (has_room := self._ranks.share(self.saver.has_room(self._other_bytes()))):
            self._saved_at, self.warning = time.monotonic(), NO_ROOM.format(limit)
            log.warning("%s", self.warning)
        return has_room

    def save(self, step: int, version: int, publisher: Publisher, *, timed: bool, last: bool) -> None:
        with self._feed.busy(), self._trainer.averaged():
            self.saver.wait()
            self.plan_copies(publisher)
            copy = self.copies and not (last and self._config.learner.device == "cpu")  # nothing waits
            self.saver.save(step, version, self._trainer.state_dict(), copy=copy, timed=timed, last=last)
            if last:
                self.saver.wait()
        self.step, self._saved_at = step, time.monotonic()

    def plan_copies(self, publisher: Publisher) -> None:
        """Do without copies from now on if they would take more than half of the main memory that is available."""
        return_freed_memory()
        available = min(self._ranks.gather(available_memory()))
        if self.copies and 2 * self._copy_bytes > available:
            self.copies = False
            publisher.release()
            log.info(
                "%.1f GiB of main memory are available, and copies of weights and checkpoints would take %.1f: "
                "training waits while they are written",
                *(available / 2**30, self._copy_bytes / 2**30),
            )

    def needed_bytes(self, steps: int, batch_s: float) -> int:
        """Return the disk space that a run of so many batches still needs."""
        count = checkpoints_at_once(self._config, steps, steps * batch_s if batch_s > 0 else 0)
        count += len(self.saver.retention.protected)
        return max(0, count * self.saver.size - checkpoint_bytes(self._config)) + self._other_bytes()

    def _other_bytes(self) -> int:
        return bytes_to_come(self._config, *self._counts, self._steps, elsewhere=self.weights_elsewhere)
