"""The untuned call of `train` against its baselines. Every arm measures its own learning rate.

python -m benchmarks.quality.long_races.untuned [--equal-time] > QUEUE
python -m benchmarks.quality.long_races.untuned --table KEEP/results.jsonl
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from pathlib import Path

from benchmarks.quality.long_races.results import lead, read
from benchmarks.quality.long_races.table import ENDS, ends, markdown
from benchmarks.quality.long_races.trial import UNTUNED, Trial

TOKENS = {"arithmetic": 70_000, "spans": 12_000, "roles": 9_000}
"""Budget of the default on each small task. GRPO gets three times as much."""
SECONDS = dict.fromkeys(("slots", "calls"), 720)
"""Budget of every arm with SmolLM2. A queue that has one core to itself spends as many CPU seconds."""
SEEDS = range(201, 206)
PAIRS = "allocation.rollouts_per_prompt=2 allocation.min_rollouts=2 allocation.max_rollouts=2"
GRPO = 'run.recipe="grpo" learner.kl_coefficient=0'
UNIFORM = 'run.recipe="recommended-4" allocation.policy="uniform" allocation.estimates="learned"'


def arms(task: str) -> dict[str, tuple[int, str]]:
    """Return the budget in tokens and the keys of each arm."""
    if tokens := TOKENS.get(task):
        return {
            "default": (tokens, UNTUNED),
            "groups of two": (tokens, f"{UNTUNED} {PAIRS}"),
            "grpo": (3 * tokens, f"{UNTUNED} {GRPO}"),
        }
    timed = f"{UNTUNED} run.max_seconds={SECONDS[task]}"
    return {"default": (0, timed), "uniform": (0, f"{timed} {UNIFORM}"), "grpo": (0, f"{timed} {GRPO}")}


def trials(*, equal_time: bool) -> list[Trial]:
    tasks, seeds = (SECONDS, SEEDS[:3]) if equal_time else (TOKENS, SEEDS)
    starts = [Trial(task, seeds[0], 0, "start") for task in tasks]
    return starts + [Trial(task, seed, *arm) for seed in seeds for task in tasks for arm in arms(task).values()]


def table(results: Path) -> str:
    found = read(results)

    def rows(task: str) -> Iterator[list[str]]:
        own = found.get((task, "proof", *arms(task)["default"]), {})
        for name, arm in ({"start": (0, "start")} | arms(task)).items():
            if runs := found.get((task, "proof", *arm)):
                compared = name not in ("start", "default") and own.keys() & runs.keys()
                yield [task, name, *ends(runs), lead(own, runs) if compared else ""]

    header = "Task", "Arm", *ENDS, "Lead of the default"
    return markdown(header, (row for task in TOKENS | SECONDS for row in rows(task)))


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    mode = arguments.add_mutually_exclusive_group()
    mode.add_argument("--equal-time", action="store_true", help="print the queue of SmolLM2")
    mode.add_argument("--table", type=Path, metavar="RESULTS")
    options = arguments.parse_args()
    print(table(options.table) if options.table else "\n".join(map(str, trials(equal_time=options.equal_time))))


if __name__ == "__main__":
    main()
