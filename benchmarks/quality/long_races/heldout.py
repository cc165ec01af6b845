"""Held-out accuracies of a model, measured outside the run so that they cost it no time."""

from __future__ import annotations

import json
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch

from benchmarks.common.evaluation import Rows
from benchmarks.common.sources import Row, as_chat
from benchmarks.quality.long_races.tasks import Task
from gvm_stream.common.files import checkpoint_folders
from gvm_stream.config.file import load_config
from gvm_stream.producers.engines.transformers.engine import TransformersEngine
from gvm_stream.runner.export import write_model

SAMPLES = 8


def learning_curve(task: Task, rows: list[Row], run: Path) -> list[tuple[int, float]]:
    """Return the generated tokens and the greedy accuracy at each checkpoint of a run but the last."""
    steps, curve = json.loads((run / "report.json").read_bytes())["history"]["steps"], []
    for batches, checkpoint in sorted(checkpoint_folders(run / "checkpoints"))[:-1]:
        with TemporaryDirectory() as model:
            write_model(load_config(run), str(checkpoint), Path(model), "float32")
            heldout, engine = _loaded(task, rows, Path(model))
            greedy = heldout.rewards(engine, range(len(rows)), 1, temperature=0)
        curve.append((steps[batches - 1]["generated"], round(float(greedy.mean()), 4)))
    return curve


def accuracies(task: Task, rows: list[Row], model: Path) -> dict[str, Any]:
    """Return the greedy accuracy, overall and by kind, and of the first prompts that at temperature 1 and pass@8."""
    heldout, engine = _loaded(task, rows, model)
    greedy = heldout.rewards(engine, range(len(rows)), 1, temperature=0)
    sampled = heldout.rewards(engine, range(min(task.sampled_prompts, len(rows))), SAMPLES)
    kinds = np.array([row["kind"] for row in rows])
    figures = {"greedy": greedy, "sampled": sampled, "pass": sampled.any(1)}
    by_kind = {str(kind): round(float(greedy[kinds == kind].mean()), 3) for kind in np.unique(kinds)}
    means = {name: round(float(values.mean()), 4) for name, values in figures.items()}
    return means | {"prompts": len(rows), "kinds": by_kind}


def _loaded(task: Task, rows: list[Row], model: Path) -> tuple[Rows, TransformersEngine]:
    heldout = Rows(task, [row | {"prompt": as_chat(row)} for row in rows], str(model))
    slots = 512 if torch.cuda.is_available() else 128
    return heldout, TransformersEngine(**heldout.engine_arguments(slots, seed=0))
