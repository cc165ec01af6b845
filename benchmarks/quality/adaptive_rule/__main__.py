"""What is the default worth on the records of real models, and under rewards as people write them?

    python -m benchmarks.quality.adaptive_rule RECORDS [variance signal rewards] [--seeds 3]

RECORDS is a folder with the records (benchmarks/README.md). Each part prints a table.
"""

from __future__ import annotations

import argparse
from dataclasses import replace
from pathlib import Path
from statistics import fmean

import numpy as np
from threadpoolctl import threadpool_limits

from benchmarks.quality.adaptive_rule.measures import noise, signal, signal_per_token
from benchmarks.quality.adaptive_rule.pools import REASONERS, RECORDS, Pool, of_rates, of_responses
from benchmarks.quality.long_races.table import markdown
from gvm_stream.allocator import OnlineAllocator, Settings
from gvm_stream.allocator.statistics.posterior import Posterior
from tests.support.reward_cases import PASS_RATES, REWARDS, error_per_token

NORM_RATIOS = 0.5, 0.67, 1.0
REWARD_POOLS = (5000, 1.0), (300, 1.0), (300, 30.0)
"""Numbers of prompts, and concentrations of their pass rates."""


def variance(records: Path, seeds: range) -> str:
    def row(name: str, ratio: float) -> list[str]:
        pool = of_responses(records, name, ratio)
        sampled, expected, trained, _ = np.mean([noise(pool, 40, seed) for seed in seeds], axis=0)
        return [name, f"{ratio:g}", *(f"{one:.2f}" for one in (expected, sampled, *_least_variance(pool), trained))]

    header = "Records", "k", "Expected", "Sampled", "Perfect baseline", "Oracle", "Tokens trained on"
    return markdown(header, (row(name, ratio) for name in REASONERS for ratio in NORM_RATIOS))


def _least_variance(pool: Pool) -> tuple[float, float]:
    """Return the figure of the best baseline in equal groups, and under Neyman allocation with the true values."""
    rows = []
    for one in pool.prompts:
        norms, p = one.probabilities * one.norms, one.pass_rate
        best = norms @ (one.rewards - norms @ one.rewards / norms.sum()) ** 2
        rows.append((best, norms @ ((one.rewards - p) ** 2 + p * (1 - p) / 7), one.cost))
    best, of_eight, cost = np.array(rows).T
    unit = of_eight.mean() * cost.mean()
    return best.mean() * cost.mean() / unit, np.sqrt(best * cost).mean() ** 2 / unit


def selection(records: Path, seeds: range) -> str:
    def row(name: str) -> list[str]:
        pool = of_rates(records, name)
        ours, dead = np.mean([signal(pool, 100, seed) for seed in seeds], axis=0)
        equal = fmean(one.pass_rate**8 + (1 - one.pass_rate) ** 8 for one in pool.prompts)
        figures = equal, signal_per_token(pool.prompts, np.ones(len(pool.prompts))).dead, dead, ours, _oracle(pool)
        return [name, *(f"{one:.2f}" for one in figures)]

    dead = "Tokens on dead prompts, uniform", "The same, default"
    header = "Records", "Groups of 8 with equal rewards", *dead, "Signal gain", "The oracle's gain"
    return markdown(header, map(row, RECORDS))


def _oracle(pool: Pool) -> float:
    """Return the gain of the default's curriculum, at full strength and with the true pass rates and lengths."""
    allocator, size = OnlineAllocator(Settings(policy="adaptive"), seed=0), len(pool.prompts)
    allocator.add(map(str, range(size)))
    rates, costs = np.array([(one.pass_rate, one.cost) for one in pool.prompts]).T
    known = Posterior.exactly(rates.clip(1e-4, 1 - 1e-4))
    stats = replace(allocator.planner.prompt_stats(np.arange(size), 0), posterior=known, cost=costs)
    weights = allocator.planner.policy.preferences(stats, np.zeros(size, int))
    return signal_per_token(pool.prompts, weights).gain / signal_per_token(pool.prompts, np.ones(size)).gain


def rewards(records: Path, seeds: range) -> str:
    def worst(kind: str, rate: float) -> float:
        return max(fmean(error_per_token(kind, rate, seed, n, 20, k) for seed in seeds) for n, k in REWARD_POOLS)

    rows = ([kind, *(f"{worst(kind, rate):.2f}" for rate in PASS_RATES)] for kind in REWARDS)
    return markdown(["Reward", *(f"p = {rate:g}" for rate in PASS_RATES)], rows)


def main() -> None:
    parts = {"variance": variance, "signal": selection, "rewards": rewards}
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("records", type=Path)
    arguments.add_argument("parts", nargs="*", metavar="PART", help=f"of {', '.join(parts)}; by default all")
    arguments.add_argument("--seeds", type=int, default=3)
    options = arguments.parse_args()
    if unknown := {*options.parts} - {*parts}:
        arguments.error(f"PART = {min(unknown)}: expected one of {', '.join(parts)}")
    with threadpool_limits(1):
        for part in options.parts or parts:
            print(parts[part](options.records, range(100, 100 + options.seeds)), end="\n\n", flush=True)


if __name__ == "__main__":
    main()
