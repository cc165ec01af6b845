"""The runs behind docs/results.md. `python -m benchmarks.quality.long_races.published > QUEUE` writes their queue."""

from __future__ import annotations

from typing import NamedTuple

from benchmarks.quality.long_races.trial import FIRST_PROOF_SEED, Trial

SEEDS = 3
BASELINES = "grpo", "uniform"
UNIFORM = 'allocation.policy="uniform" allocation.estimates="learned"'


class Arm(NamedTuple):
    keys: str
    """As `Trial.arm`."""
    budgets: tuple[int, ...] = (0,)
    seeds: int = SEEDS


def _steps(rate: str, steps: int) -> str:
    return f"learner.lr={rate} learner.mini_batches={steps}"


def _arms(budgets: tuple[int, ...], own: str, uniform: str, grpo: str) -> dict[str, Arm]:
    """The last of the `budgets` is GRPO's."""
    *smaller, largest = budgets
    return {
        "start": Arm("start", seeds=1),
        "recommended": Arm(f"recommended {own}", tuple(smaller)),
        "uniform": Arm(f"recommended {uniform} {UNIFORM}", (smaller[-1],)),
        "grpo": Arm(f"grpo {grpo} allocation.rollouts_per_prompt=4", (largest,)),
    }


ARMS = {
    "arithmetic": _arms((150_000, 225_000, 450_000), _steps("1e-4", 8), _steps("7e-5", 16), _steps("1e-4", 4)),
    "spans": _arms((30_000, 45_000, 135_000), _steps("1e-4", 1), _steps("5e-5", 1), _steps("5e-5", 1)),
    "roles": _arms((15_000, 45_000), _steps("5e-5", 2), _steps("5e-5", 2), _steps("5e-5", 1)),
}
"""The arms by task and name."""


def trials() -> list[Trial]:
    """Return all runs by seed, so that a part of the queue already compares the arms."""
    runs = [
        Trial(task, FIRST_PROOF_SEED + seed, tokens, arm.keys)
        for task, arms in ARMS.items()
        for arm in arms.values()
        for tokens in arm.budgets
        for seed in range(arm.seeds)
    ]
    return sorted(runs, key=lambda trial: trial.seed)


if __name__ == "__main__":
    print(*trials(), sep="\n")
