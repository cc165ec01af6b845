"""One call of `train`, with its greedy held-out score and what it has reported about its learning rate."""

from __future__ import annotations

import json
from functools import cache
from pathlib import Path
from typing import Any

from benchmarks.common.tasks import MODEL
from benchmarks.quality.learning_rates.cases import WARNING_BATCHES
from benchmarks.quality.long_races.__main__ import warmed_up
from benchmarks.quality.long_races.heldout import greedy_rewards
from benchmarks.quality.long_races.measure import measure
from benchmarks.quality.long_races.tasks import TASKS, Splits
from benchmarks.quality.long_races.trial import Trial

HELDOUT, LARGER_HELDOUT = 1200, 300
"""Greatest number of held-out prompts for the small models, and for SmolLM2."""


def result_of(trial: Trial, folder: Path, own: Path) -> dict[str, Any]:
    task = TASKS[trial.task]
    splits, found = _splits(trial.task, folder), {}
    model = warmed_up(task.read.__name__, splits, own.parent) if task.warm_up else Path(task.model)
    if trial.recipe != "start":
        found, model = measure(trial, model, splits.train, own) | _of_rate(own / "run"), own / "model"
    if trial.own_keys.get("run.steps") == WARNING_BATCHES:
        return found
    rewards = greedy_rewards(
        task, getattr(splits, trial.split)[: HELDOUT if task.model != MODEL else LARGER_HELDOUT], model
    )
    return found | {"greedy": round(float(rewards.mean()), 4), "prompts": len(rewards)}


@cache
def _splits(task: str, folder: Path) -> Splits:
    return TASKS[task].splits(folder)


def _of_rate(run: Path) -> dict[str, Any]:
    report = json.loads((run / "report.json").read_bytes())
    stats = [row["stats"] for row in report["history"]["steps"]]
    warned = [batch for batch, one in enumerate(stats, 1) if one["lr_warning"]]
    return {
        "peak_lr": float(f"{max(one['lr'] for one in stats):.2g}"),
        "warned_at": min(warned, default=None),
        "measuring_s": round(sum(one["update_kl_seconds"] for one in stats), 2),
        "learner_s": round(sum(one["seconds"] for one in stats), 1),
        "run_s": round(report["seconds"], 1),
    }
