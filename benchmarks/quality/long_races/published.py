"""The runs behind docs/results.md. `python -m benchmarks.quality.long_races.published > QUEUE` writes their queue."""

from __future__ import annotations

from typing import NamedTuple

from benchmarks.quality.long_races.trial import FIRST_PROOF_SEED, Trial

SEEDS = 3
RACED = "start", "recommended", "uniform", "grpo", "oracle", "supervised"
BASELINES = "grpo", "uniform"
UNIFORM = 'allocation.policy="uniform" allocation.estimates="learned"'
PARTS = {
    "no replay": "learner.advantage_options.replay=0",
    "with `choose_size`": "allocation.options.choose_size=true",
}
LAG = "allocation.max_lag=4 allocation.carry_over=true"
LAGS = {"lag 4 and four times the batch": f"{LAG} allocation.prompts_per_step=128"}


class Arm(NamedTuple):
    keys: str
    """As `Trial.arm`."""
    budgets: tuple[int, ...] = (0,)
    seeds: int = SEEDS


def _steps(rate: str, steps: int) -> str:
    return f"learner.lr={rate} learner.mini_batches={steps}"


def _arms(
    budget: int, own: str, uniform: str, grpo: str, *, grpo_budget: int, changes: dict[str, str]
) -> dict[str, Arm]:
    larger = budget * 3 // 2
    return {
        "start": Arm("start", seeds=1),
        "recommended": Arm(f"recommended {own}", (budget, larger)),
        "uniform": Arm(f"recommended {uniform} {UNIFORM}", (larger,)),
        "grpo": Arm(f"grpo {grpo} allocation.rollouts_per_prompt=4", (grpo_budget,)),
        "oracle": Arm(f"oracle {own} allocation.options.every=30", (budget,), 1),
        "supervised": Arm("supervised", seeds=1),
    } | {name: Arm(f"recommended {own} {keys}", (budget,)) for name, keys in changes.items()}


ARMS = {
    "arithmetic": _arms(
        150_000, _steps("1e-4", 8), _steps("7e-5", 16), _steps("1e-4", 4), grpo_budget=450_000, changes=PARTS | LAGS
    ),
    "spans": _arms(30_000, _steps("1e-4", 1), _steps("5e-5", 1), _steps("5e-5", 1), grpo_budget=135_000, changes={}),
    "roles": _arms(15_000, _steps("5e-5", 2), _steps("5e-5", 2), _steps("5e-5", 1), grpo_budget=45_000, changes={}),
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
