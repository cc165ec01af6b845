"""Wall time and tokens to a held-out accuracy: the recipe `recommended` against baselines in this program.

Every run goes through `gvm_stream.train` for the same time, start-up included. Its weights are judged afterwards. The
accuracy to reach is the baseline's mean at its end; a run that misses it counts with all that it took.
"""

from __future__ import annotations

import hashlib
import json
import statistics
import tempfile
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.published import published
from benchmarks.real_tasks.judge import Judge
from benchmarks.real_tasks.race import train_command
from benchmarks.real_tasks.tasks import MODEL, TASKS, WORK
from benchmarks.report import say
from gvm_stream.commands.compare.curves import LearningCurve
from gvm_stream.commands.compare.intervals import mean_interval, ratio_interval
from gvm_stream.system import keep_freed_memory

HELD_OUT, PASS_AT = 300, 8
SECONDS = {"slots": 100, "word_problems": 150, "calls": 210, "pool": 210}
ARMS: dict[str, dict[str, Any]] = {
    "recommended": {},
    "uniform": {"allocation.policy": "uniform", "allocation.rollouts_per_prompt": 8},
    "grpo": {"run.recipe": "grpo", "learner.kl_coefficient": 0, "allocation.max_lag": 2},
}
"""The keys of each arm, from `tuning`. All others are those that `train` decides on."""


class Comparison:
    def __init__(self, folder: Path, name: str, keep: Path, model: str = MODEL, seconds: float = 0) -> None:
        self._folder, self._name, self._keep, self._model = folder, name, keep, model
        self._seconds = seconds or SECONDS[name]

    def result(self, seeds: Sequence[int], arms: Sequence[str]) -> dict[str, Any]:
        runs: dict[str, list[dict[str, Any]]] = {arm: [] for arm in arms}
        for seed in seeds:
            for arm in arms:
                runs[arm].append(self._kept(f"{arm}-{seed}", ARMS[arm], lambda a=arm, s=seed: self._run(a, s)))
        start = self._kept("start", {}, lambda: self._judged(None))
        result = {
            "start": start,
            "arms": {arm: _summary(of) | {"keys": ARMS[arm], "runs": of} for arm, of in runs.items()},
        }
        ours = runs.get("recommended")
        return result | {
            f"over_{arm}": _against(ours, of, start) for arm, of in runs.items() if ours and of is not ours
        }

    @cached_property
    def _judge(self) -> Judge:
        keep_freed_memory(2000 << 20)
        return Judge(WORK[self._name], self._folder, HELD_OUT, 1, self._model)

    def _kept(self, label: str, keys: dict[str, Any], make: Any) -> dict[str, Any]:  # noqa: ANN401
        digest = hashlib.sha256(json.dumps([keys, self._model, self._seconds]).encode()).hexdigest()[:8]
        if not (file := self._keep / f"{self._name}-{label}-{digest}.json").exists():
            self._keep.mkdir(parents=True, exist_ok=True)
            file.write_text(json.dumps(make()))
        found: dict[str, Any] = json.loads(file.read_text())
        say(f"{self._name}, {label}: {found.get('points', found)}")
        return found

    def _judged(self, weights: Path | None, repeated: range = range(0), samples: int = 1) -> dict[str, Any]:
        """Every held-out prompt gets one sample, and the `repeated` ones get `samples`."""
        engine, heldout = self._judge.engine(weights), self._judge.heldout
        often = heldout.rewards(engine, repeated, samples)
        others = [row for row in range(HELD_OUT) if row not in repeated]
        rewards = np.empty(HELD_OUT)
        rewards[repeated], rewards[others] = often.mean(axis=1), heldout.rewards(engine, others, 1)[:, 0]
        found: dict[str, Any] = {"accuracy": round(rewards.mean(), 4), "samples": 1 if others else samples}
        if samples == PASS_AT:
            found["pass"] = round((often >= 0.5).any(axis=1).mean(), 4)
        if self._name == "pool":
            of_rows = np.array([row["task"] for row in heldout.rows])
            found["tasks"] = {name: round(rewards[of_rows == name].mean(), 4) for name in TASKS}
        return found

    def _judged_at_end(self, weights: Path, arm: str, seed: int) -> dict[str, Any]:
        """Long responses are slow to sample, so there each of three seeds measures pass@k on another third."""
        if arm == "uniform" or self._name == "pool":
            return self._judged(weights, range(HELD_OUT), 2)
        third = range(seed % 3 * HELD_OUT // 3, (seed % 3 + 1) * HELD_OUT // 3)
        return self._judged(weights, range(HELD_OUT) if self._name == "slots" else third, PASS_AT)

    def _run(self, arm: str, seed: int) -> dict[str, Any]:
        keys = ARMS[arm] | {"model.path": self._model, "run.seed": seed, "run.steps": 10_000, "eval.prompts": 32}
        with tempfile.TemporaryDirectory() as own:
            command = train_command(self._folder, self._name, run := Path(own, "run"), keys)
            interval = self._seconds / (4 if self._name == "slots" else 2)
            weights = published(command, run, self._seconds, interval, (self._seconds + interval) / 2.5)
            report = json.loads((run / "report.json").read_bytes())
            batches, points = report["history"]["steps"], []
            for seconds, file in weights.items():
                judged = self._judged(file) if seconds < max(weights) else self._judged_at_end(file, arm, seed)
                batch = next((row for row in batches if row["version"] >= int(file.stem[1:])), batches[-1])
                tokens = batch["generated"] - report["tokens"]["evaluation"]
                points.append({"seconds": round(seconds, 1), "tokens": tokens, **judged})
        allocation = report["allocation"]
        return {
            "seed": seed,
            "points": points,
            "start_up": round(seconds - batch["seconds"] + batches[0]["seconds"] - batches[0]["stats"]["seconds"], 1),
            "batches": len(batches),
            "epochs": round(report["epochs"], 3),
            "groups_a_batch": round(statistics.fmean(row["stats"]["groups"] for row in batches), 1),
            "costs": report["costs"],
            **{key: allocation[key] for key in ("calibration", "gain_over_uniform", "time_gain_over_uniform")},
        }


def _summary(runs: Sequence[dict[str, Any]]) -> dict[str, Any]:
    last = [run["points"][-1] for run in runs]
    found = {key: mean_interval([one[key] for one in last]) for key in ("accuracy", "pass", "tokens") if key in last[0]}
    tasks = {name: mean_interval([one["tasks"][name] for one in last]) for name in last[0].get("tasks", ())}
    errors = {
        "each_run": mean_interval([_calibration_error([run]) for run in runs]),
        "pooled": _calibration_error(runs),
    }
    return found | {"tasks": tasks, "calibration_error": errors}


def _calibration_error(runs: Sequence[dict[str, Any]]) -> float:
    rows = [row for run in runs for row in run["calibration"]]
    weights = np.array([row["rollouts"] for row in rows])
    errors = weights * [row["expected"] - row["observed"] for row in rows]
    return float(np.abs(np.bincount([int(10 * row["expected"]) for row in rows], errors)).sum() / weights.sum())


def _against(ours: Sequence[dict[str, Any]], theirs: Sequence[dict[str, Any]], start: dict[str, Any]) -> dict[str, Any]:
    """Return how many times the seconds and tokens of `ours` the baseline takes, and how far it is behind."""
    ends = [[run["points"][-1]["accuracy"] for run in runs] for runs in (ours, theirs)]
    target = statistics.fmean(ends[1])
    found = {"accuracy": target, "lead": mean_interval([a - b for a, b in zip(*ends, strict=True)])}
    for unit in ("seconds", "tokens") if target > start["accuracy"] else ():
        curves = [[_curve(run, unit, start) for run in runs] for runs in (theirs, ours)]
        reached = [[curve.cost_to(target) for curve in of] for of in curves]
        costs = [
            [c or curve.cost[-1] for c, curve in zip(*pair, strict=True)] for pair in zip(reached, curves, strict=True)
        ]
        found[unit] = ratio_interval(*costs, paired=True) | {"baseline": costs[0], "recommended": costs[1]}
        found["reached"] = [sum(cost is not None for cost in of) for of in reached]
    return found


def _curve(run: dict[str, Any], unit: str, start: dict[str, Any]) -> LearningCurve:
    points = [start | {"seconds": run["start_up"], "tokens": 0}, *run["points"]]
    return LearningCurve(*([point[key] for point in points] for key in (unit, "accuracy", "samples")))
