"""The arm `trl`: TRL's GRPOTrainer on a warmed-up model, with the allocator if the arm has the key `allocation`.

That key holds the options of `elimination`, and all others are fields of `GRPOConfig`. The run directory gets the
weights and those parts of a report that `measure` reads.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import trl
from datasets import Dataset
from transformers import TrainerCallback, TrainerState

from benchmarks.long_races.tasks import Task
from benchmarks.real_tasks.sources import Row
from gvm_stream.allocator import Rollouts, Settings
from gvm_stream.integrations.trl import GRPOTrainer

FIELDS = {
    "max_steps": 300,
    "num_generations": 4,
    "per_device_train_batch_size": 64,
    "warmup_steps": 10,
    "use_cpu": True,
    "bf16": False,
    "gradient_checkpointing": False,
    "save_strategy": "no",
    "report_to": "none",
}


def train(task: Task, model: str, rows: list[Row], run: Path, keys: dict[str, Any]) -> None:
    (run / "weights").mkdir(parents=True)
    lengths, steps = [], []

    def reward(completions: list[str], completion_ids: list[list[int]], answer: list[str], **_: object) -> list[float]:
        lengths.extend(map(len, completion_ids))
        return list(map(task.reward, completions, answer))

    class Publish(TrainerCallback):
        def on_step_end(self, args: object, state: TrainerState, control: object, **_: object) -> None:
            steps.append({"version": state.global_step, "generated": sum(lengths), "trained": True})
            if state.global_step % 10 == 0 or state.global_step == state.max_steps:
                trainer.model.save_pretrained(run)
                (run / "model.safetensors").rename(run / "weights" / f"v{state.global_step:06}.safetensors")

    fields = FIELDS | keys
    options, size = fields.pop("allocation", None), fields["num_generations"]
    data = Dataset.from_list([row | {"prompt": row["prompt"] + "\n"} for row in rows])
    arguments = model, reward, trl.GRPOConfig(str(run), max_completion_length=task.max_tokens, **fields), data
    if options is None:
        trainer = trl.GRPOTrainer(*arguments)
    else:
        settings = Settings(policy="elimination", options=options, budget=Rollouts(rollouts=size), min_rollouts=size)
        trainer = GRPOTrainer(*arguments, allocation=settings, label_columns=["kind"])
    trainer.add_callback(Publish())
    trainer.train()
    report = {"history": {"steps": steps}, "epochs": trainer.state.epoch, "allocation": {"gain_over_uniform": None}}
    (run / "report.json").write_text(json.dumps(report))
