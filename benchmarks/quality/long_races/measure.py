"""The cost of a trial in tokens and CPU seconds, with some figures of its report."""

from __future__ import annotations

import json
import os
import time
from collections import defaultdict
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from statistics import fmean, median
from typing import Any

import torch

import gvm_stream
from benchmarks.common import with_trl
from benchmarks.common.cpu_time import cpu_seconds
from benchmarks.common.report import free_address
from benchmarks.common.sources import Row
from benchmarks.quality.long_races.control import keys_of_control
from benchmarks.quality.long_races.gpu_seconds import own_prompt_tokens
from benchmarks.quality.long_races.tasks import TASKS
from benchmarks.quality.long_races.trial import CONTROL, Trial
from gvm_stream.config.file import load_config
from gvm_stream.errors import GvmStreamError
from gvm_stream.runner.export import export
from gvm_stream.stream.report.diagnosis import DIVERGED


def measure(trial: Trial, model: Path, rows: list[Row], own: Path) -> dict[str, Any]:
    """Make the run in the folder `own`, and save its model in `own/model`."""
    (own / "rows.json").write_text(json.dumps(rows))
    rows = [{key: row[key] for key in ("prompt", "answer", "kind")} for row in rows]
    prompt = own_prompt_tokens(model, rows)
    cpu_before, started = cpu_seconds(os.getpid()), time.monotonic()
    with (own / "log").open("w", buffering=1) as log, redirect_stdout(log), redirect_stderr(log):
        figures = (_with_trl if trial.trainer == "trl" else _with_stream)(trial, model, rows, own, prompt)
    times = {"seconds": round(cpu_seconds(os.getpid()) - cpu_before)}
    if torch.cuda.is_available():
        times |= {"gpu": torch.cuda.get_device_name(), "wall_seconds": round(time.monotonic() - started)}
        torch.cuda.empty_cache()  # other runs may share the card
    return times | figures


def _with_stream(trial: Trial, model: Path, rows: list[Row], own: Path, prompt: float) -> dict[str, Any]:
    config, run = trial.config() | {"stream.address": free_address()}, own / "run"
    reward = TASKS[trial.task].reward
    if trial.trainer == CONTROL:
        config = keys_of_control(config, model, rows[:-1], own)
    try:
        gvm_stream.train(model, rows[:-1], reward, eval_data=rows[-1:], output_dir=run, config=config)
    except GvmStreamError as error:
        if DIVERGED not in str(error):  # a run that has diverged counts, with its last weights
            raise
    export(load_config(run), run, own / "model", dtype="float32")
    report = json.loads((run / "report.json").read_bytes())
    steps = report["history"]["steps"]
    means = {name: fmean(step["stats"][name] for step in steps) for name in ("groups", "reward_mean", "mean_lag")}
    return {
        "tokens": steps[-1]["generated"],
        "prompt_tokens": round(prompt * sum(step["stats"]["groups"] for step in steps)),
        "trained_tokens": sum(step["stats"]["computed_tokens"] for step in steps),
        "no_signal": report["zero_signal_share"],
        "shares": _shares_by_kind(report),
        "left_out": report["tokens"]["left_out"],
        "batches": len(steps),
        "lr": float(f"{max(step['stats']['lr'] for step in steps):.2g}"),
        "sampler_kl": float(f"{median(step['stats']['sampler_kl'] for step in steps):.2g}"),
        "gain": (report["allocation"]["gain_over_uniform"] or {}).get("gain"),
        **{name: round(value, 2) for name, value in (means | {"epochs": report["epochs"]}).items()},
    }


def _shares_by_kind(report: dict[str, Any]) -> dict[str, float]:
    """Return the share of the rollouts that each kind has got. Numbered sources of one kind count together."""
    shares: dict[str, float] = defaultdict(float)
    for name, category in report["allocation"].get("categories", {}).items():
        if category["column"] == "kind":
            shares[name.split()[1]] += category["rollout_share"] or 0
    return {kind: round(share, 3) for kind, share in shares.items()}


def _with_trl(trial: Trial, model: Path, rows: list[Row], own: Path, prompt: float) -> dict[str, Any]:
    """The keys are fields of `GRPOConfig`, and `max_steps` ends a run without a budget."""
    task, fields = TASKS[trial.task], trial.own_keys | {"seed": trial.seed}
    allocation = fields.pop("allocation", None)
    spent = with_trl.train(model, rows, task.reward, task.max_tokens, own / "model", fields, allocation, trial.tokens)
    figures = {"allocator_share": round(spent.allocator_share, 4), "gain": spent.gain} if allocation is not None else {}
    counts = {"prompt_tokens": prompt * spent.groups, "trained_tokens": spent.tokens + prompt * spent.rollouts}
    return {"tokens": spent.tokens, **{name: round(n) for name, n in counts.items()}, "batches": spent.steps} | figures
