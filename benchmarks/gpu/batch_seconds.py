"""The calculated seconds of a batch of the README's run, with what `init` chooses for described GPUs.

python -m benchmarks.gpu.batch_seconds [KEY=VALUE ...]

The run trains Qwen2.5-0.5B on GSM8K. Nothing is measured, and no GPU is needed.
"""

from __future__ import annotations

import sys
from typing import NamedTuple

from benchmarks.quality.long_races.table import markdown
from gvm_stream.config import Config, step_budget
from gvm_stream.runner.gpus.timing import BatchSeconds, EngineSeconds, engine_seconds, shares_gpus
from gvm_stream.runner.gpus.updates import UpdateSeconds
from gvm_stream.stream.sizing.weights_folder import SharedMemory
from tests.support.described_cards import CARDS, QWEN, drafted, machine

MACHINES = ("T4", 1), ("24 GB", 1), ("80 GB", 1), ("80 GB", 8)
SIZE, PROMPTS = "0.5B", 7473
KEYS = "sampling.max_tokens=512", "run.steps=100"


class Calculated(NamedTuple):
    config: Config
    training: float
    engine: EngineSeconds
    seconds: float
    """Time of a batch, with its share of the weight updates."""


def readme_run(card: str, count: int, *given: str) -> Calculated:
    with machine(card, count, SIZE) as gpus:
        config = drafted(gpus, "vllm", *KEYS, *given, prompts=PROMPTS).config()
    shape, gpu, shared = QWEN[SIZE], gpus[0], shares_gpus(config, count)
    host = SharedMemory.of_idle_host(count * CARDS[card][1] << 30)
    batch = BatchSeconds.of(config, shape, gpu, shared=shared)
    update = UpdateSeconds.of(config, shape, gpu, host, shared=shared)
    engine = engine_seconds(config, shape, gpu, config.run.producers, shared=shared)
    return Calculated(config, batch.training, engine, update.added_to(batch.total, config))


def choices(config: Config, count: int) -> str:
    learner = config.learner
    words = [config.model.dtype, "LoRA" if learner.lora_rank else "all weights", f"lag {config.allocation.max_lag}"]
    if learner.gradient_checkpointing:
        words.append("layers recomputed")
    if count > 1:
        words.append(f"{learner.ranks} ranks, {config.run.producers} engines")
    return ", ".join(words)


def table(*given: str) -> str:
    rows = []
    for card, count in MACHINES:
        run = readme_run(card, count, *given)
        times = (f"{seconds:.1f}" for seconds in (run.training, run.engine.gpu, run.engine.host, run.seconds))
        rows.append(
            [f"{count} x {card}", choices(run.config, count), f"{step_budget(run.config.allocation):g}", *times]
        )
    return markdown(("GPUs", "Choices", "Rollouts", "Training", "Sampling", "The engine's host", "Batch"), rows)


if __name__ == "__main__":
    print(table(*sys.argv[1:]))
