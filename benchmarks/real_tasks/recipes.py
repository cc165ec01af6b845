"""Wall time and tokens to a held-out accuracy: the recipe `recommended` against baselines in this program.

Every run goes through `gvm_stream.train` for the same time, start-up included. Its weights are judged afterwards. The
accuracy to reach is the baseline's mean at its end; a run that misses it counts with all that it took.
"""

from __future__ import annotations

import hashlib
import json
import statistics
import tempfile
from collections.abc import Callable, Sequence
from functools import cached_property, partial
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
from gvm_stream.rewards import SUCCESS_REWARD
from gvm_stream.system import keep_freed_memory

ROWS, HELD_OUT, PASS_AT = 2400, 300, 8
SECONDS = {"slots": 130, "word_problems": 150, "calls": 480, "pool": 300}
ARMS: dict[str, dict[str, Any]] = {
    "recommended": {},
    "uniform": {"allocation.policy": "uniform", "allocation.rollouts_per_prompt": 8},
    "grpo": {"run.recipe": "grpo", "learner.kl_coefficient": 0, "allocation.max_lag": 2},
}
"""The keys of each arm. All others are those that `train` decides on."""


class Comparison:
    def __init__(self, folder: Path, name: str, keep: Path, model: str = MODEL, seconds: float = 0) -> None:
        self._folder, self._name, self._keep, self._model = folder, name, keep, model
        self._seconds = seconds or SECONDS[name]

    def train(self, seeds: Sequence[int], arms: Sequence[str]) -> dict[str, Any]:
        """Make the runs, and return the number of batches of each."""
        return {f"{arm}-{seed}": self._trained(arm, seed)["batches"] for seed in seeds for arm in arms}

    def result(self, seeds: Sequence[int], arms: Sequence[str]) -> dict[str, Any]:
        runs: dict[str, list[dict[str, Any]]] = {arm: [] for arm in arms}
        for seed in seeds:
            for arm in arms:
                runs[arm].append(self._run(arm, seed))
        start = _kept(self._place("start", {}) / "judged.json", lambda: self._judged(None))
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

    def _place(self, label: str, keys: dict[str, Any]) -> Path:
        digest = hashlib.sha256(json.dumps([keys, self._model, self._seconds]).encode()).hexdigest()[:8]
        (place := self._keep.absolute() / f"{self._name}-{label}-{digest}").mkdir(parents=True, exist_ok=True)
        return place

    def _run(self, arm: str, seed: int) -> dict[str, Any]:
        """Return a run with the accuracies of its weights, which are deleted then."""
        run, place = self._trained(arm, seed), self._place(f"{arm}-{seed}", ARMS[arm])
        for point in run["points"]:
            file, with_pass = place / point.pop("weights"), point is run["points"][-1] and arm != "uniform"
            rows = range(seed % 3, HELD_OUT, 3) if with_pass and self._name != "pool" else range(0)
            point |= _kept(file.with_suffix(".json"), partial(self._judged, file, rows))
            file.unlink(missing_ok=True)
        say(f"{self._name}, {arm}, seed {seed}: {run['points']}")
        return run

    def _judged(self, weights: Path | None, repeated: range = range(0)) -> dict[str, Any]:
        """Return the mean reward of one sample for every held-out prompt, and pass@k of the `repeated` ones."""
        engine, heldout = self._judge.engine(weights), self._judge.heldout
        rewards = heldout.rewards(engine, range(HELD_OUT), 1)[:, 0]
        found: dict[str, Any] = {"accuracy": round(rewards.mean(), 4), "samples": 1}
        if repeated:
            unsolved = np.array(repeated)[rewards[repeated] < SUCCESS_REWARD]
            for samples in (2, PASS_AT - 3):  # a solved prompt needs no more
                unsolved = unsolved[heldout.rewards(engine, unsolved, samples).max(axis=1) < SUCCESS_REWARD]
            found["pass"] = round(1 - len(unsolved) / len(repeated), 4)
        if self._name == "pool":
            of_rows = np.array([row["task"] for row in heldout.rows])
            found["tasks"] = {name: round(rewards[of_rows == name].mean(), 4) for name in TASKS}
        return found

    def _trained(self, arm: str, seed: int) -> dict[str, Any]:
        place = self._place(f"{arm}-{seed}", ARMS[arm])
        return _kept(place / "run.json", partial(self._train, ARMS[arm] | {"run.seed": seed}, place))

    def _train(self, keys: dict[str, Any], place: Path) -> dict[str, Any]:
        """Make a run, and leave its last weights and those of the middle of its training in `place`."""
        keys = keys | {"model.path": self._model, "rows": ROWS, "run.steps": 10_000, "eval.prompts": 32}
        with tempfile.TemporaryDirectory(dir=place) as own:
            command = train_command(self._folder, self._name, run := Path(own, "run"), keys)
            weights = list(published(command, run, self._seconds, 0).items())
            if len(weights) < 2:
                raise SystemExit(
                    f"{self._seconds:g} s gave {len(weights)} updates, expected 2 or more; raise --seconds"
                )
            report = json.loads((run / "report.json").read_bytes())
            batches, points = report["history"]["steps"], []
            for seconds, file in (weights[(len(weights) - 1) // 2], weights[-1]):
                batch = next((row for row in batches if row["version"] >= int(file.stem[1:])), batches[-1])
                tokens = batch["generated"] - report["tokens"]["evaluation"]
                points.append({"seconds": round(seconds, 1), "tokens": tokens, "weights": file.name})
                file.rename(place / file.name)
            (run / "report.json").rename(place / "report.json")
        allocation = report["allocation"]
        return {
            "seed": keys["run.seed"],
            "points": points,
            "start_up": round(seconds - batch["seconds"] + batches[0]["seconds"] - batches[0]["stats"]["seconds"], 1),
            "batches": len(batches),
            "epochs": round(report["epochs"], 3),
            "groups_a_batch": round(statistics.fmean(row["stats"]["groups"] for row in batches), 1),
            "costs": report["costs"],
            **{key: allocation[key] for key in ("calibration", "gain_over_uniform", "time_gain_over_uniform")},
        }


def _kept(file: Path, make: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    if not file.exists():
        file.write_text(json.dumps(make()))
    return dict(json.loads(file.read_text()))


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
