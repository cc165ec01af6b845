"""The untuned call against GRPO, an oracle, uniform groups, and the rule of commit 1bdc5eed.

python -m benchmarks.quality.long_races.rule_race [--equal-time] > QUEUE
python -m benchmarks.quality.long_races.rule_race [--equal-time] --table KEEP/results.jsonl
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from pathlib import Path

from benchmarks.quality.long_races import lag, untuned
from benchmarks.quality.long_races.results import Runs, lead, mean, read
from benchmarks.quality.long_races.table import ENDS, ends, markdown
from benchmarks.quality.long_races.trial import UNTUNED, Trial

RECORDED = Path(__file__).parents[2] / "results"
BATCHES = {"slots": 49, "calls": 13}
"""Number of batches that uniform groups made in their recorded runs of `untuned --equal-time`."""
SECONDS = {"slots": 420, "calls": 545}
"""The budget of those runs, scaled by the CPU time that these batches took on the machine of the default's runs."""

Arms = dict[str, tuple[str, int, str]]
"""Task, budget in tokens and keys, by the name of the arm."""


def by_tokens() -> Iterator[Arms]:
    one_gpu, half = lag.chosen(1), lag.TOKENS // 2
    yield {
        "default": ("noisy_dead", half, one_gpu),
        "grpo": ("noisy_dead", lag.TOKENS, f"{one_gpu} {untuned.GRPO}"),
        "oracle": ("noisy_alive", half, one_gpu),
    }
    for task, tokens in ({"noisy": lag.TOKENS} | untuned.TOKENS).items():
        keys = one_gpu if task == "noisy" else UNTUNED
        yield {"default": (task, tokens, keys), "grpo": (task, tokens, f"{keys} {untuned.GRPO}")}


def by_time() -> Iterator[Arms]:
    for task, seconds in SECONDS.items():
        yield {
            "default": (task, 0, f"{UNTUNED} run.max_seconds={seconds}"),
            "uniform": (task, 0, f"{UNTUNED} run.steps={BATCHES[task]} {untuned.UNIFORM}"),
        }


def trials(*, equal_time: bool) -> list[Trial]:
    races, seeds = ([*by_time()], untuned.SEEDS[:3]) if equal_time else ([*by_tokens()], untuned.SEEDS)
    return [Trial(task, seed, *arm) for seed in seeds for arms in races for task, *arm in arms.values()]


def table(results: Path, *, equal_time: bool) -> str:
    def rows(arms: Arms) -> Iterator[list[str]]:
        task, found = arms["default"][0], {name: _runs(results, *arm) for name, arm in arms.items()}
        if equal_time:
            for name in ("uniform", "grpo"):
                found[f"{name}*"] = _runs(RECORDED / "untuned.jsonl", task, *untuned.arms(task)[name])
        else:
            found["former rule"] = _runs(RECORDED / "former_rule.jsonl", *arms["default"])
        for name, runs in found.items():
            if runs:
                compared = name != "default" and runs.keys() & found["default"].keys()
                ahead = lead(found["default"], runs) if compared else ""
                yield [task, name, f"{mean(runs, 'batches'):.0f}", *ends(runs), ahead]

    header = "Task", "Arm", "Batches", *ENDS, "Lead of the default"
    return markdown(header, (row for arms in (by_time if equal_time else by_tokens)() for row in rows(arms)))


def _runs(results: Path, task: str, tokens: int, keys: str) -> Runs:
    return read(results).get((task, "proof", tokens, keys), {})


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--equal-time", action="store_true", help="take the races of SmolLM2")
    arguments.add_argument("--table", type=Path, metavar="RESULTS")
    options = arguments.parse_args()
    if options.table:
        print(table(options.table, equal_time=options.equal_time))
    else:
        print(*trials(equal_time=options.equal_time), sep="\n")


if __name__ == "__main__":
    main()
