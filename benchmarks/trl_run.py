"""Runs of TRL's GRPOTrainer in a process of their own, whose clock stands while their weights are judged."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from gvm_stream.system import keep_freed_memory
from gvm_stream.unmatched import hide_unmatched


class TrlSetting(NamedTuple):
    group: int
    rows: int
    """Of an optimiser step."""
    steps: int
    """Of the optimiser, for each generation."""
    lr: float
    bfloat16: bool = False
    threads: int = 2


def pauses(arguments: Sequence[str]) -> Iterator[float]:
    """Run `python -m ARGUMENTS`, which calls `train`. Yield its seconds since the start whenever it has written its
    weights. It goes on when the next value is asked for."""
    command, started, pipe = [sys.executable, "-m", *arguments], time.perf_counter(), subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, text=True) as process:
        try:
            for line in process.stdout or ():
                yield (seconds := time.perf_counter() - float(line) - started)
                print(file=process.stdin, flush=True)
                started = time.perf_counter() - seconds
        finally:
            process.kill()
    raise SystemExit(f"{' '.join(command)} has ended by itself")


def unless_truncated(rewards: list[float], completions: list[list[int]], ends: int | list[int]) -> list[float]:
    """Return the rewards, with 0 for truncated responses, as in gvm-stream."""
    ends = [ends] if isinstance(ends, int) else ends
    return [reward * (tokens[-1] in ends) for reward, tokens in zip(rewards, completions, strict=True)]


def train(
    model: str,
    rows: list[dict[str, Any]],
    reward: Callable[..., list[float]],
    max_tokens: int,
    setting: TrlSetting,
    *,
    seed: int,
    file: Path,
    interval: float,
    options: Callable[[], dict[str, Any]] = dict,
    clock: Callable[[], float] = time.perf_counter,
) -> None:
    """Train without end. Every `interval` seconds of the `clock`, write the weights to `file`, print the seconds that
    this took, and wait for a line of input. TRL gets what gvm-stream's learner takes of the machine: huge pages, freed
    memory that is kept, and the faster library for products. `options` returns further arguments of the trainer."""
    os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")
    keep_freed_memory(2000 << 20)
    hide_unmatched()
    import torch
    import trl
    from datasets import Dataset
    from safetensors.torch import save_file
    from transformers import PrinterCallback, TrainerCallback

    from gvm_stream.models.adapters import iter_weights
    from gvm_stream.models.precision import fast_products

    torch.set_num_threads(setting.threads)

    class Pause(TrainerCallback):
        since = clock()

        def on_step_end(self, args: object, state: object, control: object, model: Any, **_: object) -> None:  # noqa: ANN401
            if (started := clock()) - self.since > interval:
                whole = model.get_base_model() if hasattr(model, "get_base_model") else model
                save_file(dict(iter_weights(whole)), file, metadata={"format": "pt"})
                print(clock() - started, flush=True)
                input()
                self.since = clock()

    def scored(**columns: Any) -> list[float]:  # noqa: ANN401
        return unless_truncated(reward(**columns), columns["completion_ids"], trainer.generation_config.eos_token_id)

    with tempfile.TemporaryDirectory(dir=file.parent) as folder:
        arguments = trl.GRPOConfig(
            output_dir=folder,
            model_init_kwargs={"dtype": "float32"},
            num_generations=setting.group,
            per_device_train_batch_size=setting.rows,
            steps_per_generation=setting.steps,
            gradient_accumulation_steps=1,
            learning_rate=setting.lr,
            lr_scheduler_type="constant",
            max_completion_length=max_tokens,
            max_steps=1_000_000,
            seed=seed,
            beta=0.0,
            use_cpu=True,
            bf16=setting.bfloat16,
            gradient_checkpointing=False,
            disable_tqdm=True,
            logging_strategy="no",
            save_strategy="no",
            report_to=[],
        )
        trainer = trl.GRPOTrainer(model, scored, arguments, Dataset.from_list(rows), callbacks=[Pause()], **options())
        trainer.remove_callback(PrinterCallback)
        with fast_products(torch.device("cpu"), "bfloat16" if setting.bfloat16 else "float32", trainer.model):
            trainer.train()
