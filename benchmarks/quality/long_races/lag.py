"""Learning under the conditions of GPUs: responses with irrelevant entropy, bfloat16, and the lags that `init` chooses.

python -m benchmarks.quality.long_races.lag [PART ...] > QUEUE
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

from benchmarks.quality.long_races.results import Runs, interval, lead, mean, read
from benchmarks.quality.long_races.table import markdown
from benchmarks.quality.long_races.trial import GRPO, SEEDS, UNTUNED, Trial
from benchmarks.speed.long_responses.schedules import QWEN3_8B
from benchmarks.speed.long_responses.simulation import PROMPTS
from gvm_stream.config.recipe_forms import CURRENT_FORM
from gvm_stream.config.recipes import RECIPES
from tests.support.described_cards import drafted, machine

TOKENS, SHORT = 250_000, 150_000
MAX_TOKENS = {1: 1024, 8: 1024, 64: 16_384}
"""By the number of H100s, the `sampling.max_tokens` of Qwen3-8B for which rollouts get oldest."""
KEYS = (
    *("model.dtype", "learner.lora_rank"),
    *("allocation.max_lag", "learner.publish_every", "allocation.carry_over", "producer.kv_policy"),
)
"""The keys that are taken from `init`. The batch stays that of a CPU."""
SLOTS = "producer.slots=512"
"""Room for eight batches, so that rollouts get as old as they may."""
HIGH_RATE = 'learner.lr=6e-4 learner.schedule="linear" learner.warmup_steps=10'
LOSSES = "pg", "cispo", "ppo_clip", "gspo", "r2vpo"
MASKED = 'learner.loss="pg" learner.loss_options.weights="mask"'
OTHER_RECIPES = [name for name in RECIPES if name not in ("recommended", CURRENT_FORM, "grpo", "distill")]


class Arm(NamedTuple):
    name: str
    keys: str
    seeds: int = 1
    task: str = "noisy"
    tokens: int = TOKENS
    baseline: Arm | None = None

    def trials(self) -> list[Trial]:
        return [Trial(self.task, seed, self.tokens, self.keys) for seed in SEEDS[: self.seeds]]


@cache
def chosen(gpus: int, names: tuple[str, ...] = KEYS, recipe: str = CURRENT_FORM) -> str:
    """Return the untuned call with these keys as `init` chooses them for so many GPUs."""
    with machine("80 GB", gpus, QWEN3_8B) as cards:
        given = f"sampling.max_tokens={MAX_TOKENS[gpus]}", f"run.recipe={recipe}"
        config = drafted(cards, "vllm", *given, prompts=PROMPTS).config()
    keys = [f"{name}={json.dumps(attrgetter(name)(config))}" for name in names]
    return " ".join([UNTUNED, *keys, SLOTS])


def default() -> Iterator[Arm]:
    for gpus in MAX_TOKENS:
        name, keys = f"{gpus} GPU{'s' * (gpus > 1)}", chosen(gpus)
        lag_1 = Arm(f"{name}: default at lag 1, in float32", chosen(gpus, ("learner.lora_rank",)), 3)
        own = Arm(f"{name}: default", keys, 3, baseline=lag_1)
        yield from (lag_1, own, Arm(f"{name}: grpo", f"{keys} {GRPO}", 3, baseline=own))
        yield Arm(f"{name}: default, three times as long", keys, tokens=3 * TOKENS)


def losses() -> Iterator[Arm]:
    keys = {name: f'learner.loss="{name}"' for name in LOSSES} | {"pg with the weights mask": MASKED}
    return (Arm(name, f"{chosen(8)} {HIGH_RATE} {loss}") for name, loss in keys.items())


def recipes() -> Iterator[Arm]:
    return (Arm(name, f'{chosen(8, recipe=name)} run.recipe="{name}"', tokens=SHORT) for name in OTHER_RECIPES)


PARTS = {part.__name__: part for part in (default, losses, recipes)}


def table(results: Path, part: str) -> str:
    found = read(results)

    def runs_of(arm: Arm | None) -> Runs:
        return found.get((arm.task, "proof", arm.tokens, arm.keys), {}) if arm else {}

    def row(arm: Arm, runs: Runs) -> list[str]:
        baseline, greedy = runs_of(arm.baseline), interval([run["greedy"] for run in runs.values()])
        figures = (
            f"{mean(runs, key):{form}}" for key, form in (("mean_lag", ".1f"), ("lr", ".1e"), ("seconds", ".0f"))
        )
        return [arm.name, str(len(runs)), *figures, greedy, lead(runs, baseline) if baseline else ""]

    header = "Arm", "Seeds", "Mean lag", "Learning rate", "CPU seconds", "Greedy", "Lead over the row above"
    arms = [*PARTS[part]()]
    columns = len(header) - (not any(arm.baseline for arm in arms))
    return markdown(header[:columns], (row(arm, runs)[:columns] for arm in arms if (runs := runs_of(arm))))


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("parts", nargs="*", metavar="PART", help=f"of {', '.join(PARTS)}; by default all")
    arguments.add_argument("--table", type=Path, metavar="RESULTS")
    options = arguments.parse_args()
    if unknown := {*options.parts} - {*PARTS}:
        arguments.error(f"PART = {min(unknown)}: expected one of {', '.join(PARTS)}")
    parts = options.parts or PARTS
    if options.table:
        print("\n\n".join(table(options.table, part) for part in parts))
    else:
        trials = [trial for part in parts for arm in PARTS[part]() for trial in arm.trials()]
        print("\n".join(map(str, dict.fromkeys([Trial("noisy", SEEDS[0], 0, "start"), *trials]))))


if __name__ == "__main__":
    main()
