"""A line of the queue, and the keys of its run."""

from __future__ import annotations

import json
from typing import Any, NamedTuple

from benchmarks.quality.long_races.tasks import TASKS
from gvm_stream.config.recipe_forms import PLANNED_FORM
from gvm_stream.config.recipes import recipe_keys
from gvm_stream.config.resolve import with_options

FIRST_PROOF_SEED = 100
"""Runs with lower seeds are for tuning, and never see the held-out prompts of the others."""
ORACLE = "benchmarks.quality.long_races.oracle:Oracle"
SEEDS = range(201, 206)
UNTUNED = "train"
GRPO = 'run.recipe="grpo" learner.kl_coefficient=0'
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
    """Budget in generated tokens, within which the rate decays; 0 if the arm has another budget or none."""
    arm: str
    """A recipe, `oracle`, `trl`, `start`, `supervised` or `train`, followed by KEY=JSON for each key that differs from
    it. `train` is the untuned call, with none of the keys that the other arms have in common. `recommended` is
    `recommended-4`."""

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
        run = {"run.seed": self.seed, "run.max_generated_tokens": self.tokens, "sampling.max_tokens": task.max_tokens}
        if self.recipe == UNTUNED:
            return run | {"metrics.port": 0} | self.own_keys
        recipe = PLANNED_FORM if self.recipe in ("recommended", "oracle") else self.recipe
        keys = COMMON | run | {"run.recipe": recipe} | task.keys | self.own_keys
        if self.recipe != "oracle":
            return keys
        places = {"allocation.options.model": model, "allocation.options.folder": folder}
        return with_options(recipe_keys(keys)) | keys | places | {"allocation.policy": ORACLE, "run.recipe": ""}
