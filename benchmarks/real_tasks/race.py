"""Wall time to a held-out accuracy: `gvm_stream.train` and TRL's GRPOTrainer in turns, start-up included.

Neither is charged for evaluations. A run that misses the target counts with the time of its last weights.
"""

from __future__ import annotations

import hashlib
import json
import sys
import tempfile
from collections.abc import Iterator, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.published import published
from benchmarks.real_tasks.judge import Judge
from benchmarks.real_tasks.tasks import TASKS
from benchmarks.report import say
from benchmarks.trl_run import TrlSetting, pauses
from gvm_stream.commands.compare.curves import LearningCurve, cost_ratio
from gvm_stream.commands.compare.intervals import mean_interval

TUNING_SEED = 100
WAYS = ("ours", "trl")


class Entrant(NamedTuple):
    limit: float
    """Seconds of a run."""
    points: int
    """Number of weights that are judged in that time, at most."""
    settings: Sequence[Any]
    """The best is the first."""
    tuning: float = 0
    """Seconds of a run for tuning; by default a third of `limit`."""


class Course(NamedTuple):
    target: float
    judged: tuple[int, int]
    """Held-out prompts, and samples of each."""
    ours: Entrant
    trl: Entrant
    lower_targets: Sequence[float] = ()


GROUPS_OF_FOUR = {
    "allocation.options": {"focus": 2.0},
    "allocation.cost": "tokens",
    "allocation.rollouts_per_prompt": 4,
    "allocation.max_lag": 1,
    "learner.advantage_options": {"failed": 1.0},
    "learner.mini_batches": 4,
    "learner.lr": 1e-5,
}
"""Keys with which a batch is like those of TRL and of the plain loop: groups of four, and failures are trained on."""
_OURS = [GROUPS_OF_FOUR]
_TWO_STEPS = [GROUPS_OF_FOUR | {"learner.mini_batches": 2, "learner.lr": 2e-5}]
_TRL = [TrlSetting(4, 8, 1, 2e-5), TrlSetting(4, 8, 1, 1e-5)]
COURSES = {
    "slots": Course(0.3, (128, 2), Entrant(240, 8, _OURS), Entrant(450, 6, _TRL)),
    "calls": Course(0.1, (64, 1), Entrant(420, 6, _TWO_STEPS), Entrant(420, 2, _TRL[:1])),
    "word_problems": Course(0.1, (128, 2), Entrant(150, 5, _OURS), Entrant(300, 2, _TRL[1:])),
}


def train_command(folder: Path, name: str, run: Path, keys: dict[str, Any]) -> list[str]:
    return [sys.executable, "-m", "benchmarks.real_tasks.with_train", str(folder), name, str(run), json.dumps(keys)]


def times_to(target: float, points: dict[str, dict[int, list[list[float]]]]) -> dict[str, Any]:
    """Return the seconds of both ways to an accuracy, and their ratio, from [seconds, accuracy] by way and seed."""
    curves = {way: {seed: _until(target, run) for seed, run in points[way].items()} for way in WAYS}
    found: dict[str, Any] = {"times_faster": cost_ratio(curves["trl"], curves["ours"], target)}
    for way in WAYS:
        costs = [(curve.cost_to(target), curve.cost[-1]) for curve in curves[way].values()]
        seconds = mean_interval([cost or last for cost, last in costs])
        found[way] = {"seconds": seconds, "reached": sum(cost is not None for cost, _ in costs)}
    return found


def _until(target: float, points: list[list[float]]) -> LearningCurve:
    """Return a curve up to its first point at the target, so that a later collapse does not count."""
    points = points[: next((count for count, (_, y) in enumerate(points, 1) if y >= target), None)]
    return LearningCurve([x for x, _ in points], [y for _, y in points], [1] * len(points))


class Race:
    def __init__(self, folder: Path, name: str, keep: Path, course: Course | None = None) -> None:
        self._folder, self._name, self._keep, self._course = folder, name, keep, course or COURSES[name]

    def result(self, seeds: Sequence[int], *, tune: bool) -> dict[str, Any]:
        target = self._course.target
        result: dict[str, Any] = {"target": target}
        for way in WAYS:
            settings = getattr(self._course, way).settings
            tried = [self._curve(way, one, TUNING_SEED)[-1][1] for one in settings if tune and len(settings) > 1]
            best = settings[tried.index(max(tried)) if tried else 0]
            result[way] = {"setting": best, "tuning": list(zip(settings, tried, strict=False)), "curves": {}}
        for seed in seeds:
            for way in WAYS:
                result[way]["curves"][seed] = self._curve(way, result[way]["setting"], seed)
        points = {way: result[way]["curves"] for way in WAYS}
        times, lower = times_to(target, points), self._course.lower_targets
        result |= times | {way: result[way] | times[way] for way in WAYS}
        return result | {f"to {one}": times_to(one, points) for one in lower}

    @cached_property
    def _judge(self) -> Judge:
        return Judge(TASKS[self._name], self._folder, *self._course.judged)

    def _curve(self, way: str, setting: Any, seed: int) -> list[list[float]]:  # noqa: ANN401
        """Return [seconds, accuracy] until the target is reached."""
        limit, count, _, tuning = getattr(self._course, way)
        if seed == TUNING_SEED:
            limit, count = tuning or limit / 3, 1
        key = hashlib.sha256(json.dumps([setting, limit, count, self._course[:2]]).encode()).hexdigest()[:8]
        if not (kept := self._keep / f"{self._name}-{way}-{seed}-{key}.json").exists():
            points = [[0.0, self._judge.at_start]]
            with tempfile.TemporaryDirectory() as own:
                run, interval = self._ours if way == "ours" else self._trl, limit / count
                for seconds, weights in run(setting, seed, limit, interval, Path(own)):
                    points.append([round(seconds, 1), round(self._judge(weights), 3)])
                    if points[-1][1] >= self._course.target:
                        break
            self._keep.mkdir(parents=True, exist_ok=True)
            kept.write_text(json.dumps(points))
        say(f"{self._name}, {way}, {setting}, seed {seed}: {kept.read_text()}")
        curve: list[list[float]] = json.loads(kept.read_text())
        return curve

    def _our_command(self, run: Path, keys: dict[str, Any]) -> list[str]:
        return train_command(self._folder, self._name, run, keys)

    def _trl_command(self) -> list[str]:
        return ["benchmarks.real_tasks.with_trl", str(self._folder), self._name]

    def _ours(
        self, keys: dict[str, Any], seed: int, limit: float, interval: float, own: Path
    ) -> Iterator[tuple[float, Path]]:
        keys = keys | {"run.seed": seed, "run.steps": 10_000, "eval.prompts": 1}
        yield from published(self._our_command(own / "run", keys), own / "run", limit, interval).items()

    def _trl(
        self, setting: TrlSetting, seed: int, limit: float, interval: float, own: Path
    ) -> Iterator[tuple[float, Path]]:
        file = own / "weights.safetensors"
        given = [seed, json.dumps(setting), file, interval]
        for seconds in pauses([*self._trl_command(), *map(str, given)]):
            yield seconds, file
            if seconds > limit - interval / 2:
                return
