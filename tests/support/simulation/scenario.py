"""What a seed decides before a simulated run begins: its configuration, its speeds and its faults."""

from __future__ import annotations

import json
import random
from dataclasses import dataclass
from pathlib import Path

from gvm_stream.config import Config
from gvm_stream.config.file import load_config
from gvm_stream.config.printing import toml_value

METHODS = [
    *({"run.recipe": name} for name in ("recommended-4", "single", "grpo", "dapo", "gvm_raft_pp", "reinforce_ada")),
    {"run.recipe": "recommended-4", "allocation.design": "sequential"},
    {"run.recipe": "single", "allocation.policy": "gvm_two_stage", "allocation.rollouts_per_prompt": 12},
    {"run.recipe": "rloo"},
    {"run.recipe": "recommended-4", "allocation.variance_target": 0.7},
    {"run.recipe": "recommended"},
]
KILLS = ("kill_producer", "kill_learner", "kill_allocator", "kill_all")
FAULTS = (
    *(*KILLS, "interrupt", "change_settings", "lose_messages", "hang_engine", "slow_engine", "outage", "no_credit"),
    *("fail_sends", "fail_learner", "other_run"),
)
PROMPTS, PROGRESS_S, MAX_TOKENS = 60, 120, 16


@dataclass(frozen=True)
class Scenario:
    """Times are means, in virtual seconds; a heartbeat takes two."""

    seed: int
    keys: dict[str, object]
    faults: tuple[str, ...] = ()
    fault_every: int = 1
    """Mean number of batches between two faults."""
    producers: int = 1
    message_s: float = 0.001
    disk_s: float = 0.001
    rollout_s: float = 0.5
    train_s: float = 1.0
    publish_s: float = 1.0
    load_s: float = 1.0
    silent_share: float = 0.0
    """Share of the batches in which all rewards are equal."""
    reproducible: bool = True
    """Whether training on the same batches again gives the same weights, as it does not on most GPUs."""
    whole_groups: bool = False
    bad_prompts: bool = False
    """Whether the engine fails on one prompt, and the reward on another and in some evaluations."""

    @classmethod
    def of(cls, seed: int, batches: int) -> Scenario:
        rng = random.Random(seed)
        method, lag = METHODS[seed % len(METHODS)], rng.choice([0, 1, 1, 2, 2, 3, 6])
        keys = method | {
            "run.seed": seed,
            "run.steps": batches,
            "run.epochs": rng.choice([0, 0, batches / 25]),
            "allocation.prompts_per_step": rng.choice([2, 3, 4]),
            "allocation.max_lag": lag,
            "allocation.carry_over": lag > 0 and seed % 3 != 1 and "allocation.policy" not in method,
            "learner.mini_batches": 1,
            "learner.publish_every": rng.choice([1, rng.randint(1, lag + 1)]),
            "learner.checkpoint_every": rng.choice([1, 5, 20]),
            "learner.max_skipped": 1000,
            "eval.every_steps": rng.choice([0, 2, 7, 20]),
            "eval.samples": 2,
            "sampling.max_tokens": MAX_TOKENS,
            "stream.heartbeat_s": 2,
            "stream.silence_s": 12,
            "stream.progress_s": PROGRESS_S,
        }
        return cls(
            seed,
            keys,
            faults=tuple(rng.sample(FAULTS, rng.choice([0, 1, 3, len(FAULTS), len(FAULTS)]))),
            fault_every=rng.choice([5, 20, 60]),
            producers=rng.randint(1, 3),
            message_s=rng.choice([0.001, 0.02, 0.2]),
            disk_s=rng.choice([0.001, 0.1]),
            rollout_s=rng.choice([0.05, 0.5]),
            train_s=rng.choice([0.05, 1.0]),
            publish_s=rng.choice([0.01, 1.0, 5.0]),
            load_s=rng.choice([0.01, 1.0]),
            silent_share=rng.choice([0.0, 0.2, 0.6]),
            reproducible=rng.random() < 0.5,
            whole_groups=(method["run.recipe"] in ("grpo", "rloo") or "allocation.variance_target" in method)
            and rng.random() < 0.5,
            bad_prompts=rng.random() < 0.3,
        )

    def config(self, folder: Path, changes: dict[str, object]) -> Config:
        path = folder / "run.toml"
        path.write_text(f'model.path = "model"\ndata.train = "train.jsonl"\nrun.dir = {json.dumps(str(folder))}\n')
        return load_config(path, [f"{key}={toml_value(value)}" for key, value in (self.keys | changes).items()])
