"""A line of the queue, and the keys of its run."""

from __future__ import annotations

import json
from typing import Any, NamedTuple

from benchmarks.quality.long_races.tasks import TASKS

FIRST_PROOF_SEED = 100
"""Runs with lower seeds are for tuning, and never see the held-out prompts of the others."""
SEEDS = range(201, 206)
UNTUNED, CONTROL = "train", "control"
TRAINERS = UNTUNED, CONTROL, "trl", "start"
LORA_AND_LAG = (
    f'{UNTUNED} model.dtype="bfloat16" learner.lora_rank=16 allocation.max_lag=6 learner.publish_every=1 '
    'allocation.carry_over=true producer.kv_policy="keep" producer.slots=512'
)
"""The untuned call as for a large model, with a long lag. There are slots for eight batches, so that rollouts get as
old as they may."""
GRPO = 'run.recipe="grpo" learner.kl_coefficient=0'


class Trial(NamedTuple):
    task: str
    seed: int
    tokens: int
    """Budget in generated tokens, within which the rate decays; 0 if the arm has another budget or none."""
    arm: str
    """`train` for the untuned call, `control` for that call without allocation, `trl` for TRL's trainer or `start` for
    no training, followed by KEY=JSON for each key that is given to it."""

    @classmethod
    def parse(cls, line: str) -> Trial:
        task, seed, tokens, *arm = line.split()
        if not arm or arm[0] not in TRAINERS:
            raise ValueError(f"the line {line!r} has no known arm; expected one of {', '.join(TRAINERS)}")
        return cls(task, int(seed), int(tokens), " ".join(arm))

    def __str__(self) -> str:
        return f"{self.task} {self.seed} {self.tokens} {self.arm}"

    @property
    def split(self) -> str:
        return "tuning" if self.seed < FIRST_PROOF_SEED else "proof"

    @property
    def trainer(self) -> str:
        return self.arm.split()[0]

    @property
    def own_keys(self) -> dict[str, Any]:
        return {key: json.loads(value) for key, value in (word.split("=", 1) for word in self.arm.split()[1:])}

    def config(self) -> dict[str, Any]:
        run = {"run.seed": self.seed, "run.max_generated_tokens": self.tokens, "metrics.port": 0}
        return run | {"eval.every_steps": 0, "sampling.max_tokens": TASKS[self.task].max_tokens} | self.own_keys
