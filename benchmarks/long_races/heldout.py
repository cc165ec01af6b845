"""Held-out accuracies of a weights file, measured outside the run so that they cost it no time."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.long_races.tasks import Task
from benchmarks.real_tasks.judge import Rows
from benchmarks.real_tasks.sources import Row
from gvm_stream.producers.engines.transformers.engine import TransformersEngine


class HeldOut:
    def __init__(self, task: Task, rows: list[Row], model: Path) -> None:
        chats = rows
        if isinstance(rows[0]["prompt"], str):
            chats = [row | {"prompt": [{"role": "user", "content": row["prompt"]}]} for row in rows]
        self._rows, self._kinds = Rows(task, chats, str(model)), np.array([row["kind"] for row in rows])

    def measure(self, samples: int, weights: Path | None = None) -> dict[str, Any]:
        """Return the accuracy at temperature 1, overall and by kind, and pass@`samples`."""
        engine = TransformersEngine(**self._rows.engine_arguments(256, seed=0))
        if weights:
            engine.load_weights(weights, 0)
        rewards = self._rows.rewards(engine, range(len(self._kinds)), samples)
        kinds = {str(kind): round(float(rewards[self._kinds == kind].mean()), 4) for kind in np.unique(self._kinds)}
        return {"accuracy": float(rewards.mean()), "pass": float(rewards.any(1).mean()), "kinds": kinds}
