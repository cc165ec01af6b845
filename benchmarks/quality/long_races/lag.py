"""Learning under the conditions of GPUs: responses with irrelevant entropy, bfloat16, and the lags that `init` chooses.

python -m benchmarks.quality.long_races.lag > QUEUE
python -m benchmarks.quality.long_races.lag --table KEEP/results.jsonl
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterator
from functools import cache
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

from benchmarks.quality.long_races.results import Arms, Runs, interval, lead, mean, read
from benchmarks.quality.long_races.table import GPU, markdown, on_gpu
from benchmarks.quality.long_races.trial import GRPO, SEEDS, UNTUNED, Trial
from benchmarks.speed.long_responses.schedules import QWEN3_8B
from benchmarks.speed.long_responses.simulation import PROMPTS
from gvm_stream.config.recipe_forms import CURRENT_FORM
from tests.support.described_cards import drafted, machine

TASK, TOKENS = "noisy", 250_000
MAX_TOKENS = {1: 1024, 8: 1024, 64: 16_384}
"""By the number of H100s, the `sampling.max_tokens` of Qwen3-8B for which rollouts get oldest."""
KEYS = (
    *("model.dtype", "learner.lora_rank"),
    *("allocation.max_lag", "learner.publish_every", "allocation.carry_over", "producer.kv_policy"),
)
"""The keys that are taken from `init`. The batch stays that of a CPU."""
SLOTS = "producer.slots=512"
"""Room for eight batches, so that rollouts get as old as they may."""
CURVE = "learner.checkpoint_every=16 learner.keep_checkpoints=0"
"""Keys with which the runner evaluates a run on its way."""
START = Trial(TASK, SEEDS[0], 0, "start")


class Arm(NamedTuple):
    name: str
    keys: str
    seeds: int = 1
    tokens: int = TOKENS
    baseline: Arm | None = None

    def trials(self) -> list[Trial]:
        return [Trial(TASK, seed, self.tokens, self.keys) for seed in SEEDS[: self.seeds]]

    def runs(self, found: Arms) -> Runs:
        return found.get((TASK, "proof", self.tokens, self.keys), {})


@cache
def chosen(gpus: int, names: tuple[str, ...] = KEYS) -> str:
    """Return the untuned call with these keys as `init` chooses them for so many GPUs."""
    with machine("80 GB", gpus, QWEN3_8B) as cards:
        given = f"sampling.max_tokens={MAX_TOKENS[gpus]}", f"run.recipe={CURRENT_FORM}"
        config = drafted(cards, "vllm", *given, prompts=PROMPTS).config()
    keys = [f"{name}={json.dumps(attrgetter(name)(config))}" for name in names]
    return " ".join([UNTUNED, *keys, SLOTS])


def one_gpu() -> dict[str, Arm]:
    """Return the arms of the README's picture."""
    seeds, lag_1 = len(SEEDS), Arm("1 GPU: default at lag 1, in float32", chosen(1, ("learner.lora_rank",)), 3)
    own = Arm("1 GPU: default", f"{chosen(1)} {CURVE}", seeds, baseline=lag_1)
    return {"default": own, "grpo": Arm("1 GPU: grpo", f"{chosen(1)} {GRPO} {CURVE}", seeds, baseline=own)}


def arms() -> Iterator[Arm]:
    own, grpo = one_gpu().values()
    yield from (own.baseline, own, grpo)
    for gpus in (8, 64):
        lag_1 = Arm(f"{gpus} GPUs: default at lag 1, in float32", UNTUNED, 3)
        own = Arm(f"{gpus} GPUs: default", chosen(gpus), 3, baseline=lag_1)
        yield from (lag_1, own, Arm(f"{gpus} GPUs: grpo", f"{own.keys} {GRPO}", 3, baseline=own))


def queue() -> list[Trial]:
    return [*dict.fromkeys([START, *(trial for arm in arms() for trial in arm.trials())])]


def table(results: Path) -> str:
    found = read(results)

    def row(arm: Arm, runs: Runs) -> list[str]:
        greedy = interval([run["greedy"] for run in runs.values()])
        figures = (f"{mean(runs, key):{form}}" for key, form in (("mean_lag", ".1f"), ("seconds", ".0f")))
        baseline = arm.baseline.runs(found) if arm.baseline else {}
        return [
            arm.name,
            str(len(runs)),
            *figures,
            on_gpu(runs),
            greedy,
            lead(runs, baseline) if runs.keys() & baseline else "",
        ]

    header = "Arm", "Seeds", "Mean lag", "CPU seconds", GPU, "Greedy", "Lead over the row above"
    return markdown(header, (row(arm, runs) for arm in arms() if (runs := arm.runs(found))))


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--table", type=Path, metavar="RESULTS")
    options = arguments.parse_args()
    print(table(options.table) if options.table else "\n".join(map(str, queue())))


if __name__ == "__main__":
    main()
