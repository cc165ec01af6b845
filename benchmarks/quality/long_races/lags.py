"""Which lag learns most in the same time on a GPU?

python -m benchmarks.quality.long_races.lags > QUEUE
python -m benchmarks.quality.long_races.lags --table KEEP/results.jsonl
"""

from __future__ import annotations

import math
from pathlib import Path
from typing import NamedTuple

from benchmarks.gpu.batch_seconds import readme_run
from benchmarks.quality.long_races.command import print_queue_or_tables
from benchmarks.quality.long_races.results import Arms, Runs, interval, lead, mean, read
from benchmarks.quality.long_races.table import markdown
from benchmarks.quality.long_races.trial import UNTUNED, Trial

TASK, SEEDS = "noisy", range(501, 509)
CARD = "80 GB"
"""The card on which a longer lag saves the most time."""
THROUGH_FILES = "stream.weights_address=tcp://127.0.0.1:5711"
"""Weights that leave the GPU, with which a longer lag saves more."""
AS_ON_A_GPU = (
    'allocation.prompts_per_step=128 allocation.carry_over=true producer.kv_policy="keep" producer.slots=2304 '
    "learner.micro_batch_tokens=16384 allocation.options.training_cost=2"
)
"""A GPU's batch and costs. There are slots for nine batches, so that rollouts get as old as they may."""
RATE_OF_LAG_1 = 'learner.lr=5e-4 learner.schedule="linear" learner.warmup_steps=10'
"""The rate that is measured at a lag of 1. As a given rate, it is not limited, and keeps its four steps a batch."""


class Arm(NamedTuple):
    lag: int
    publish_every: int
    batches: int
    """As many as take about the same calculated time as in the other arms."""
    limited: bool = True

    @property
    def timing(self) -> list[str]:
        return [f"allocation.max_lag={self.lag}", f"learner.publish_every={self.publish_every}"]

    @property
    def line(self) -> str:
        words = [UNTUNED, f"run.steps={self.batches}", *self.timing, AS_ON_A_GPU]
        return " ".join(words if self.limited else [*words, RATE_OF_LAG_1])

    def runs(self, found: Arms) -> Runs:
        return found[TASK, "proof", 0, self.line]

    def seconds(self) -> float:
        return self.batches * readme_run(CARD, 1, *self.timing, THROUGH_FILES).seconds


ARMS = (
    Arm(lag=1, publish_every=1, batches=28),
    Arm(lag=2, publish_every=1, batches=32),
    Arm(lag=4, publish_every=2, batches=34),
    Arm(lag=8, publish_every=3, batches=36),
    Arm(lag=8, publish_every=3, batches=36, limited=False),
    Arm(lag=1, publish_every=1, batches=14),
)
FIRST, HALF = ARMS[0], ARMS[-1]
"""The second tells what accuracy a batch is worth."""


def trials() -> list[Trial]:
    return [Trial(TASK, SEEDS[0], 0, "start"), *(Trial(TASK, seed, 0, arm.line) for seed in SEEDS for arm in ARMS)]


def batches_needed(arm: Arm, found: Arms) -> float:
    """Return the arm's batches over those that give its accuracy at a lag of 1, where accuracy is taken to rise with
    the logarithm of their number."""
    own, first, half = (mean(one.runs(found), "greedy") for one in (arm, FIRST, HALF))
    halvings = (first - own) / (first - half)
    return arm.batches / FIRST.batches * math.pow(FIRST.batches / HALF.batches, halvings)


def table(results: Path) -> str:
    found, rows = read(results), []
    first = FIRST.runs(found)
    for arm in ARMS:
        runs = arm.runs(found)
        rows.append(
            [
                str(arm.lag),
                "measured" if arm.limited else "that of lag 1",
                str(arm.batches),
                f"{arm.seconds():.0f}",
                f"{mean(runs, 'mean_lag'):.1f}",
                f"{mean(runs, 'sampler_kl'):.4f}",
                interval([run["greedy"] for run in runs.values()]),
                "" if runs is first else lead(runs, first),
                f"{batches_needed(arm, found):.1f}",
            ]
        )
    header = "Lag", "Learning rate", "Batches", "Seconds, calculated", "Mean lag", "KL to the sampler", "Greedy", "Lead"
    return markdown((*header, "Batches needed"), rows)


if __name__ == "__main__":
    print_queue_or_tables(__doc__, trials, table)
