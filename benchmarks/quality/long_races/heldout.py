"""Held-out accuracies of a model, measured outside the run so that they cost it no time."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common.evaluation import Rows
from benchmarks.common.sources import Row, as_chat
from benchmarks.quality.long_races.tasks import Task
from gvm_stream.allocator.arrays import Floats
from gvm_stream.producers.engines.transformers.engine import TransformersEngine

SAMPLES = 8


def greedy_rewards(task: Task, rows: list[Row], model: Path) -> Floats:
    heldout, engine = _loaded(task, rows, model)
    return heldout.rewards(engine, range(len(rows)), 1, temperature=0)[:, 0]


def accuracies(task: Task, rows: list[Row], model: Path) -> dict[str, Any]:
    """Return the greedy accuracy, overall and by kind, and of the first prompts that at temperature 1 and pass@8."""
    heldout, engine = _loaded(task, rows, model)
    greedy = heldout.rewards(engine, range(len(rows)), 1, temperature=0)
    sampled = heldout.rewards(engine, range(min(task.sampled_prompts, len(rows))), SAMPLES)
    kinds = np.array([row["kind"] for row in rows])
    figures = {"greedy": greedy, "sampled": sampled, "pass": sampled.any(1)}
    by_kind = {str(kind): round(float(greedy[kinds == kind].mean()), 3) for kind in np.unique(kinds)}
    return {name: round(float(values.mean()), 4) for name, values in figures.items()} | {"kinds": by_kind}


def _loaded(task: Task, rows: list[Row], model: Path) -> tuple[Rows, TransformersEngine]:
    heldout = Rows(task, [row | {"prompt": as_chat(row)} for row in rows], str(model))
    return heldout, TransformersEngine(**heldout.engine_arguments(128, seed=0))
