"""Gives the trackers tables of recent completions."""

from __future__ import annotations

import logging
import math
from pathlib import Path

import trio

from gvm_stream.broker.completions.rollout_log import newest_batch
from gvm_stream.broker.completions.text import RolloutReader, ShownRollout, shortened
from gvm_stream.config import Config
from gvm_stream.stream.metrics.trackers import Cell, Log
from gvm_stream.tasks.data.prompts import PromptSet

log = logging.getLogger(__name__)

TABLE_INTERVAL_S = 30.0
"""Least time between two tables, since W&B stores each one as an artifact."""


class CompletionTables:
    def __init__(self, config: Config, prompts: PromptSet, track: Log) -> None:
        self._run, self._track = Path(config.run.dir), track
        wanted = config.metrics.trackers and config.run.rollouts_mib
        self._reader = RolloutReader(config.model.source, prompts.train if wanted else ())
        self._due = -math.inf if wanted else math.inf

    async def track(self, committed: int) -> None:
        """Log the kept rollouts of the newest committed batch, if a table is due. The run continues if that fails."""
        try:
            if trio.current_time() >= self._due and await trio.to_thread.run_sync(self._log, committed):
                self._due = trio.current_time() + TABLE_INTERVAL_S
        except Exception as error:  # trackers have errors of their own
            self._due = math.inf
            log.warning("the trackers get no more completions: %s", error)

    def _log(self, committed: int) -> bool:
        if batch := newest_batch(self._run, committed):
            self._track(committed, {"completions": [_row(self._reader.read(batch, one)) for one in batch.samples]})
        return batch is not None


def _row(rollout: ShownRollout) -> dict[str, Cell]:
    return {
        "batch": rollout.step,
        "prompt": shortened(rollout.question),
        "completion": shortened(rollout.response or ""),
        "reward": rollout.reward,
        "parts": rollout.listed_parts,
        "reason": rollout.explanation or rollout.reason,
    }
