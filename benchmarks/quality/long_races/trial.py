"""One run of `gvm_stream.train`. As a program: `python -m benchmarks.long_races.trial MODEL FOLDER LINE`."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any, NamedTuple

import gvm_stream
from benchmarks.common.report import free_address
from benchmarks.quality.long_races.tasks import TASKS
from gvm_stream.config.recipes import recipe_keys
from gvm_stream.config.resolve import with_options

FIRST_PROOF_SEED = 100
"""Runs with lower seeds are for tuning, and never see the held-out prompts of the others."""
ORACLE = "benchmarks.long_races.oracle:Oracle"
COMMON = {
    "producer.engine": "transformers",
    "learner.kl_coefficient": 0.0,
    "learner.schedule": "linear",
    "learner.warmup_steps": 10,
    "eval.prompts": 1,
    "eval.samples": 1,
    "eval.greedy": False,
    "eval.every_steps": 0,
    "metrics.port": 0,
}


class Trial(NamedTuple):
    task: str
    seed: int
    tokens: int
    """Budget in generated tokens, within which the rate decays."""
    arm: str
    """A recipe or `oracle`, followed by KEY=JSON for each key that differs from it."""

    @classmethod
    def parse(cls, line: str) -> Trial:
        task, seed, tokens, *arm = line.split()
        return cls(task, int(seed), int(tokens), " ".join(arm))

    def __str__(self) -> str:
        return f"{self.task} {self.seed} {self.tokens} {self.arm}"

    @property
    def split(self) -> str:
        return "tuning" if self.seed < FIRST_PROOF_SEED else "proof"

    @property
    def recipe(self) -> str:
        return self.arm.split()[0]

    @property
    def own_keys(self) -> dict[str, Any]:
        return {key: json.loads(value) for key, value in (word.split("=", 1) for word in self.arm.split()[1:])}

    def config(self, model: str, folder: str) -> dict[str, Any]:
        task = TASKS[self.task]
        run = {"run.recipe": self.recipe, "run.seed": self.seed, "run.max_generated_tokens": self.tokens}
        keys = COMMON | run | task.keys | {"sampling.max_tokens": task.max_tokens} | self.own_keys
        if self.recipe != "oracle":
            return keys
        keys = {"allocation.prompts_per_step": 16} | keys | {"run.recipe": "recommended"}
        places = {"allocation.options.model": model, "allocation.options.folder": folder}
        return with_options(recipe_keys(keys)) | keys | places | {"allocation.policy": ORACLE, "run.recipe": ""}


def main(model: str, folder: str, line: str) -> None:
    trial, rows = Trial.parse(line), json.loads(Path(folder, "rows.json").read_bytes())
    config = trial.config(model, folder) | {"stream.address": free_address()}
    *train, last = ({key: row[key] for key in ("prompt", "answer", "kind")} for row in rows)
    reward, run = TASKS[trial.task].reward, Path(folder, "run")
    result = gvm_stream.train(model, train, reward, eval_data=[last], output_dir=run, config=config)
    result.save_model(Path(folder, "model"))


if __name__ == "__main__":
    main(*sys.argv[1:])
