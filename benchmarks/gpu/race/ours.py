"""The arms of gvm-stream: the untuned call of `train`, and `gvm-stream init` followed by `gvm-stream run`."""

from __future__ import annotations

import json
import subprocess
import sys
from statistics import fmean
from typing import Any

import gvm_stream
from benchmarks.common.report import free_address
from benchmarks.gpu.race.trial import Batch, Trial, pace, point

STATS = ("seconds", "pass_seconds", "wait_seconds", "computed_tokens", "mean_lag")


def by_train(trial: Trial) -> dict[str, Any]:
    task, run = trial.task, trial.folder / "run"
    gvm_stream.train(trial.model, task.train, task.reward, eval_data=task.heldout, output_dir=run, config=_keys(trial))
    return _figures(trial)


def by_command(trial: Trial) -> dict[str, Any]:
    task, folder, command = trial.task, trial.folder, [sys.executable, "-m", "gvm_stream"]
    for name, rows in (("train", task.train), ("heldout", task.heldout)):
        (folder / f"{name}.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    reward = f"{task.reward.__module__}:{task.reward.__name__}"
    files = {"run.dir": f"{folder}/run", "data.heldout": f"{folder}/heldout.jsonl", "verifier.function": reward}
    keys = [f"--{key}={json.dumps(value)}" for key, value in (files | _keys(trial)).items()]
    sources = ["--model", trial.model, "--data", f"{folder}/train.jsonl", "--out", f"{folder}/run.toml"]
    subprocess.run([*command, "init", *sources, *keys], check=True, stdout=sys.stderr)
    subprocess.run([*command, "run", f"{folder}/run.toml", "--plain"], check=True, stdout=sys.stderr)
    return _figures(trial)


def _keys(trial: Trial) -> dict[str, Any]:
    """Return the task's budget and evaluation, and ports with which several runs can share a machine."""
    return {
        "run.steps": trial.steps,
        "run.seed": trial.seed,
        "run.restarts": 0,
        "sampling.max_tokens": trial.task.max_tokens,
        "eval.temperature": 0,
        "eval.prompts": len(trial.task.heldout),
        "eval.samples": 1,
        "eval.every_steps": 0,
        "metrics.port": 0,
        "stream.address": free_address(),
    } | trial.keys


def _figures(trial: Trial) -> dict[str, Any]:
    file = trial.folder / "run" / "report.json"
    report = json.loads(file.read_text())
    began, steps = file.stat().st_mtime - report["seconds"], report["history"]["steps"]
    batches = [Batch(began + step["seconds"], step["generated"], step["rollouts"]) for step in steps]
    steady = [step["stats"] for step in steps[len(steps) // 3 :]]
    return pace(batches, trial.started) | {
        "learner": {name: round(fmean(stats[name] for stats in steady), 3) for name in STATS},
        "skipped": sum(not step["stats"]["lr"] for step in steps),
        "greedy": [
            point(one["step"], one["accuracy"], batches, trial.started) for one in report["history"]["evaluations"]
        ],
    }
