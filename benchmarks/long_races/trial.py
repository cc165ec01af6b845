"""One run of `gvm_stream.train`. As a program: `python -m benchmarks.long_races.trial FOLDER MODEL RUN LINE`."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any, NamedTuple

import gvm_stream
from benchmarks.long_races.tasks import TASKS
from benchmarks.report import free_address
from gvm_stream.unmatched import hide_unmatched

FIRST_PROOF_SEED = 100
"""Runs with lower seeds are for tuning, and never see the held-out prompts of the others."""
COMMON = {
    "producer.engine": "transformers",
    "learner.kl_coefficient": 0.0,
    "eval.prompts": 1,
    "eval.samples": 1,
    "eval.greedy": False,
    "eval.every_steps": 0,
    "metrics.port": 0,
}


class Trial(NamedTuple):
    task: str
    seed: int
    arm: str
    """A recipe or `trl`, followed by KEY=JSON for each key that differs from it."""

    @classmethod
    def parse(cls, line: str) -> Trial:
        task, seed, *arm = line.split()
        return cls(task, int(seed), " ".join(arm))

    def __str__(self) -> str:
        return f"{self.task} {self.seed} {self.arm}"

    @property
    def split(self) -> str:
        return "tuning" if self.seed < FIRST_PROOF_SEED else "proof"

    @property
    def recipe(self) -> str:
        return self.arm.split()[0]

    @property
    def own_keys(self) -> dict[str, Any]:
        return {key: json.loads(value) for key, value in (word.split("=", 1) for word in self.arm.split()[1:])}

    def config(self) -> dict[str, Any]:
        task = TASKS[self.task]
        run = {"run.recipe": self.recipe, "run.seed": self.seed} | task.keys
        return COMMON | run | {"sampling.max_tokens": task.max_tokens} | self.own_keys


def main(folder: str, model: str, run: str, line: str) -> None:
    trial = Trial.parse(line)
    task, config = TASKS[trial.task], trial.config() | {"stream.address": free_address()}
    train, heldout = (
        [{key: row[key] for key in ("prompt", "answer", "kind")} for row in rows]
        for rows in task.read(Path(folder))[:2]
    )
    if trial.recipe == "trl":
        hide_unmatched()
        from benchmarks.long_races import with_trl

        with_trl.train(task, model, train, Path(run), trial.own_keys | {"seed": trial.seed})
    else:
        gvm_stream.train(model, train, task.reward, eval_data=heldout, output_dir=run, config=config)


if __name__ == "__main__":
    main(*sys.argv[1:])
