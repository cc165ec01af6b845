"""One run of TRL's GRPOTrainer for `benchmarks.time_to_accuracy`: `python -m benchmarks.trl_run TASK SEED FILE
SETTING`.

Every few seconds it writes its weights to FILE, prints the seconds that this took, and waits for a line on its input.
"""

from __future__ import annotations

import json
import re
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks.time_to_accuracy import TASKS, TrlSetting
from examples.trl_grpo import questions, right
from gvm_stream.unmatched import hide_unmatched


def first_number(completions: list[str], answer: list[str], **_: object) -> list[float]:
    return [float(re.findall(r"^\d+", text) == [gold]) for text, gold in zip(completions, answer, strict=True)]


def main(name: str, seed: str, file: str, setting: str) -> None:
    hide_unmatched()
    import torch
    import trl
    from datasets import Dataset
    from safetensors.torch import save_model
    from transformers import PrinterCallback, TrainerCallback

    task, chosen = TASKS[name], TrlSetting(*json.loads(setting))
    config = task.config()
    torch.set_num_threads(chosen.threads)

    class Pause(TrainerCallback):
        since = time.perf_counter()

        def on_step_end(self, args: object, state: object, control: object, model: Any, **_: object) -> None:  # noqa: ANN401
            if (started := time.perf_counter()) - self.since > task.interval:
                save_model(model, file, metadata={"format": "pt"})
                print(time.perf_counter() - started, flush=True)
                input()
                self.since = time.perf_counter()

    if config.data.format == "raw":
        rows, reward = [json.loads(line) for line in Path(config.data.train).read_text().splitlines()], first_number
    else:
        rows, reward = questions(config.data.train), right
    with tempfile.TemporaryDirectory(dir=Path(file).parent) as folder:
        arguments = trl.GRPOConfig(
            output_dir=folder,
            model_init_kwargs={"dtype": "float32"},
            num_generations=chosen.group,
            per_device_train_batch_size=chosen.rows,
            steps_per_generation=chosen.steps,
            gradient_accumulation_steps=1,
            learning_rate=chosen.lr,
            lr_scheduler_type="constant",
            max_completion_length=config.sampling.max_tokens,
            max_steps=1_000_000,
            seed=int(seed),
            beta=0.0,
            use_cpu=True,
            bf16=False,
            gradient_checkpointing=False,
            disable_tqdm=True,
            logging_strategy="no",
            save_strategy="no",
            report_to=[],
        )
        data = Dataset.from_list(rows)
        trainer = trl.GRPOTrainer(config.model.source, reward, arguments, data, callbacks=[Pause()])
        trainer.remove_callback(PrinterCallback)
        trainer.train()


if __name__ == "__main__":
    main(*sys.argv[1:])
