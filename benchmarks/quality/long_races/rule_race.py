"""The untuned call against GRPO on fewer tokens, and against the rule of commit 1bdc5eed.

python -m benchmarks.quality.long_races.rule_race > QUEUE
python -m benchmarks.quality.long_races.rule_race --table KEEP/results.jsonl
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from benchmarks.quality.long_races import lag, untuned
from benchmarks.quality.long_races.results import Runs, interval, lead, mean, read
from benchmarks.quality.long_races.table import markdown
from benchmarks.quality.long_races.trial import UNTUNED, Trial

RECORDED = Path(__file__).parents[2] / "results"


class RuleRace(NamedTuple):
    task: str
    keys: str
    tokens: int
    grpo_tokens: int

    @property
    def arms(self) -> tuple[tuple[int, str], tuple[int, str]]:
        return (self.tokens, self.keys), (self.grpo_tokens, f"{self.keys} {untuned.GRPO}")


def races() -> Iterator[RuleRace]:
    yield RuleRace("noisy_dead", lag.chosen(1), lag.TOKENS // 2, lag.TOKENS)
    yield RuleRace("noisy", lag.chosen(1), lag.TOKENS, lag.TOKENS)
    yield from (RuleRace(task, UNTUNED, tokens, 3 * tokens) for task, tokens in untuned.TOKENS.items())


def table(results: Path) -> str:
    """GRPO does not depend on the rule, so its recorded runs stand in for those that `results` lacks."""
    found, earlier = read(results), read(RECORDED / "untuned.jsonl") | read(RECORDED / "lag.jsonl")

    def row(race: RuleRace) -> list[str]:
        own, of_grpo = ((race.task, "proof", *arm) for arm in race.arms)
        runs, grpo, before = found[own], earlier.get(of_grpo, {}) | found.get(of_grpo, {}), earlier.get(own)
        tokens = f"{mean(runs, 'tokens') / 1000:.0f} and {mean(grpo, 'tokens') / 1000:.0f}"
        leads = lead(runs, grpo), lead(runs, before) if before else ""
        return [race.task, str(len(runs)), tokens, _greedy(runs), _greedy({seed: grpo[seed] for seed in runs}), *leads]

    header = "Task", "Seeds", "Thousand tokens", "Default", "`grpo`", "Lead over `grpo`", "Lead over 1bdc5eed"
    return markdown(header, (row(race) for race in races() if (race.task, "proof", *race.arms[0]) in found))


def _greedy(runs: Runs) -> str:
    return interval([run["greedy"] for run in runs.values()])


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--table", type=Path, metavar="RESULTS")
    if results := arguments.parse_args().table:
        print(table(results))
    else:
        print(
            *(Trial(race.task, seed, *arm) for seed in untuned.SEEDS for race in races() for arm in race.arms), sep="\n"
        )


if __name__ == "__main__":
    main()
