"""The arm `control`, which is that of `gvm-stream compare`, and that command's verdicts on recorded runs."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks.common.sources import Row
from benchmarks.quality.long_races.results import Arms, Runs, mean, with_checkpoints
from benchmarks.quality.long_races.trial import CONTROL, UNTUNED
from gvm_stream.commands.compare.comparison import compare
from gvm_stream.commands.compare.conclusions import conclusions
from gvm_stream.commands.compare.control import control_keys, control_of
from gvm_stream.commands.compare.runs import ComparedRun, CurvePoint
from gvm_stream.config.file import values_for_all_hosts
from gvm_stream.runner.setup.decisions import decide


def keys_of_control(keys: dict[str, Any], model: Path, rows: list[Row], own: Path) -> dict[str, Any]:
    """Return the keys with which `train` makes the control of its call with `keys`. They hold what that call would
    decide about the learner and the producers, so that none of it is decided otherwise for uniform groups."""
    (data := own / "train.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    any_reward = {"verifier.kind": "exact", "data.heldout_share": 0}
    untuned = decide(str(model), str(data), keys | any_reward).config()
    values = values_for_all_hosts(control_of(untuned, "the trial"))
    decided = {key: value for key, value in values.items() if key.startswith(("allocation.", "learner.", "producer."))}
    return keys | decided | control_keys(untuned)


def verdicts(found: Arms) -> Iterator[str]:
    """Yield the verdicts on each `train` that has a control with the same budget and keys, on their common seeds."""
    for (task, split, tokens, arm), control in found.items():
        trainer, _, keys = arm.partition(" ")
        untuned = found.get((task, split, tokens, f"{UNTUNED} {keys}".strip()), {})
        if trainer != CONTROL or not (seeds := control.keys() & untuned.keys()):
            continue
        yield f"\n{task}, {split}, {tokens} {keys}".rstrip() + f": arm 1 is {CONTROL}, and arm 2 is {UNTUNED}."
        if not (start := found.get((task, split, 0, "start"))):
            yield "There are no verdicts without a trial of the arm `start`."
            continue
        runs = [
            _compared(name, seed, own, mean(start, "greedy"), control[seed]["prompts"])
            for name, own in ((CONTROL, control), (UNTUNED, untuned))
            for seed in sorted(seeds)
        ]
        yield from (f"- {one.question} {one.answer}. {one.text}" for one in conclusions(compare(runs)))


def _compared(arm: str, seed: int, runs: Runs, start: float, prompts: int) -> ComparedRun:
    """Return a recorded run as `compare` would read it from a report. Its time is in CPU seconds."""

    def point(
        greedy: float, tokens: float = 0, trained_tokens: float = 0, seconds: float = 0, **_: object
    ) -> CurvePoint:
        error = math.sqrt(greedy * (1 - greedy) / prompts)
        return CurvePoint(greedy, error, prompts, seconds, tokens, evaluation=0, trained=trained_tokens)

    points = [point(start), *(point(**until[seed]) for until in with_checkpoints({seed: runs[seed]}))]
    config = {"arm": arm, "run.seed": seed, "eval.temperature": 0}
    return ComparedRun(f"{arm}-{seed}", "finished", runs[seed]["batches"], points, config)
