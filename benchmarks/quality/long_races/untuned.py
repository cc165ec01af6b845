"""The untuned call of `train` against its baselines. Every arm measures its own learning rate.

python -m benchmarks.quality.long_races.untuned [--smollm2] > QUEUE
python -m benchmarks.quality.long_races.untuned --table KEEP/results.jsonl
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from pathlib import Path

from benchmarks.quality.long_races import lag
from benchmarks.quality.long_races.results import Runs, lead, mean, read
from benchmarks.quality.long_races.table import ENDS, ends, markdown
from benchmarks.quality.long_races.trial import GRPO, SEEDS, UNTUNED, Trial

TOKENS = {"arithmetic": 70_000, "spans": 12_000, "roles": 9_000}
"""Budget of the default on each small task."""
BATCHES, TIMED = {"slots": 49, "calls": 13}, f"{UNTUNED} run.max_seconds=720"
"""Budgets with SmolLM2. The batches are those that uniform groups made in that time."""
UNIFORM = 'run.recipe="recommended-4" allocation.policy="uniform" allocation.estimates="learned"'

Race = dict[str, tuple[str, int, str]]
"""Task, budget in tokens and keys, by the name of the arm."""


def by_tokens() -> Iterator[Race]:
    one_gpu, whole, half = lag.chosen(1), lag.TOKENS, lag.TOKENS // 2
    yield {
        "default": ("noisy_dead", half, one_gpu),
        "oracle": ("noisy_alive", half, one_gpu),
        "grpo, twice the tokens": ("noisy_dead", whole, f"{one_gpu} {GRPO}"),
    }
    for task, tokens in TOKENS.items():
        yield {
            "start": (task, 0, "start"),
            "default": (task, tokens, UNTUNED),
            "grpo, thrice the tokens": (task, 3 * tokens, f"{UNTUNED} {GRPO}"),
        }


def with_smollm2() -> Iterator[Race]:
    for task, batches in BATCHES.items():
        counted = f"{UNTUNED} run.steps={batches}"
        arms = {"start": "start", "default": counted, "uniform": f"{counted} {UNIFORM}"}
        arms |= {"uniform, 12 minutes": f"{TIMED} {UNIFORM}", "grpo, 12 minutes": f"{TIMED} {GRPO}"}
        yield {name: (task, 0, keys) for name, keys in arms.items()}


def trials(*, smollm2: bool) -> list[Trial]:
    races, seeds = ([*with_smollm2()], SEEDS[:3]) if smollm2 else ([*by_tokens()], SEEDS)
    arms = [(seed, *arm) for seed in seeds for race in races for arm in race.values()]
    return [Trial(task, seed, n, keys) for seed, task, n, keys in arms if keys != "start" or seed == seeds[0]]


def table(results: Path) -> str:
    def rows(race: Race) -> Iterator[list[str]]:
        found = {name: _runs(results, *arm) for name, arm in race.items()}
        task = race["default"][0]
        for name, runs in found.items():
            if runs:
                compared = name not in ("start", "default") and runs.keys() & found["default"].keys()
                batches = f"{mean(runs, 'batches'):.0f}" * (name != "start")
                yield [task, name, batches, *ends(runs), lead(found["default"], runs) if compared else ""]

    header = "Task", "Arm", "Batches", *ENDS, "Lead of the default"
    return markdown(header, (row for race in (*by_tokens(), *with_smollm2()) for row in rows(race)))


def _runs(results: Path, task: str, tokens: int, keys: str) -> Runs:
    return read(results).get((task, "proof", tokens, keys), {})


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    mode = arguments.add_mutually_exclusive_group()
    mode.add_argument("--smollm2", action="store_true", help="print the queue of SmolLM2")
    mode.add_argument("--table", type=Path, metavar="RESULTS")
    options = arguments.parse_args()
    print(table(options.table) if options.table else "\n".join(map(str, trials(smollm2=options.smollm2))))


if __name__ == "__main__":
    main()
