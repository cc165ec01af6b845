"""Print the queue of the runs behind docs/results.md.

python -m benchmarks.quality.long_races.published [--equal-time] > QUEUE
"""

from __future__ import annotations

import argparse
from typing import NamedTuple

from benchmarks.quality.long_races.trial import FIRST_PROOF_SEED, Trial

SEEDS, FEWER_SEEDS, ORACLE_SEEDS, ABLATION_SEEDS = 5, 3, 2, 2
BASELINES = "grpo", "uniform"
UNIFORM = 'allocation.policy="uniform" allocation.estimates="learned"'
OPTION, ADVANTAGE, GROUP = "allocation.options.", "learner.advantage_options.", "allocation.rollouts_per_prompt"


class Arm(NamedTuple):
    keys: str
    """As `Trial.arm`."""
    budgets: tuple[int, ...] = (0,)
    seeds: int = SEEDS
    first_seed: int = FIRST_PROOF_SEED


def _steps(rate: str, steps: int) -> str:
    return f"learner.lr={rate} learner.mini_batches={steps}"


def _arms(own: str, budgets: tuple[int, ...], uniform: tuple[str, int], grpo: tuple[str, int]) -> dict[str, Arm]:
    """Return the arms of a task, from the tuned keys and the budgets of `recommended` and of each baseline."""
    return {
        "start": Arm("start", seeds=1),
        "recommended": Arm(f"recommended {own}", budgets),
        "uniform": Arm(f"recommended {uniform[0]} {UNIFORM}", uniform[1:]),
        "grpo": Arm(f"grpo {grpo[0]} {GROUP}=4", grpo[1:]),
        "no replay": Arm(f"recommended {own} {ADVANTAGE}replay=0", budgets[-1:], FEWER_SEEDS),
        "oracle": Arm(f"oracle {own}", budgets[:1], ORACLE_SEEDS),
        "supervised": Arm("supervised", seeds=1),
    }


_SPANS_BASELINES = (_steps("5e-5", 1), 45_000), (_steps("5e-5", 1), 135_000)
ARMS = {
    "arithmetic": _arms(
        _steps("1e-4", 8), (150_000, 225_000), (_steps("7e-5", 16), 225_000), (_steps("1e-4", 4), 450_000)
    ),
    "spans": _arms(_steps("5e-5", 1), (30_000, 45_000), *_SPANS_BASELINES),
    "few_spans": {
        name: arm._replace(seeds=min(arm.seeds, FEWER_SEEDS))
        for name, arm in _arms(_steps("5e-5", 1), (45_000,), *_SPANS_BASELINES).items()
        if name != "no replay"
    },
    "roles": _arms(_steps("3e-5", 2), (15_000, 22_500), (_steps("3e-5", 2), 15_000), (_steps("3e-5", 2), 45_000)),
}
"""The arms by task and name."""

_ABLATION_STEPS = {"arithmetic": _steps("1e-4", 8), "spans": _steps("1e-4", 1)}
_LEANING = f"{OPTION}lean=2 {OPTION}focus=1 {OPTION}margin=0.01"
ABLATIONS = {
    "uniform groups": ("recommended", UNIFORM),
    "`cost_power = 0.2`": ("recommended", f"{OPTION}cost_power=0.2"),
    "no `max_ratio`": ("recommended", f"{OPTION}max_ratio=0"),
    "groups of four": ("recommended", f"{GROUP}=4"),
    "the group's own baseline, no replay": ("recommended", f'learner.advantage="allocated" {GROUP}=2'),
    "no `replay`": ("recommended", f"{ADVANTAGE}replay=0"),
    "`failed = 1`": ("recommended", f"{ADVANTAGE}failed=1"),
    "no `threshold`": ("recommended", f"{ADVANTAGE}threshold=0"),
    "`seq_sum`": ("recommended", 'learner.aggregate="seq_sum"'),
    "with `choose_size`": ("recommended", f"{OPTION}choose_size=true"),
    "with `variance_target = 1`": (
        "recommended",
        'allocation.variance_target=1 learner.measure_every=0 allocation.policy="elimination"',
    ),
    "leaning to hard prompts": ("oracle", f"{_LEANING} {OPTION}every=0"),
    "oracle": ("oracle", ""),
    "oracle, leaning to hard prompts": ("oracle", _LEANING),
    "the same without `max_ratio`": ("oracle", f"{_LEANING} {OPTION}max_ratio=0"),
}
"""The arm and the further keys of each change to `recommended`."""
_ONLY_ARITHMETIC = "`cost_power = 0.2`", "groups of four", "the group's own baseline, no replay"
ABLATED = {
    "arithmetic": ABLATIONS,
    "spans": {name: change for name, change in ABLATIONS.items() if name not in _ONLY_ARITHMETIC},
}
"""The changes by task. They decide on the recipe, and so have tuning seeds."""


def _timed(recipe: str, rate: str, keys: str) -> Arm:
    """Return an arm of `slots`. Its keys were chosen after runs with the first proof seed, so it skips that."""
    keys = f"{recipe} {_steps(rate, 1)} run.max_seconds=2700 {keys}"
    return Arm(keys, seeds=FEWER_SEEDS, first_seed=FIRST_PROOF_SEED + 1)


_SHORT = f"{ADVANTAGE}replay=0 {ADVANTAGE}threshold=0.4"
EQUAL_TIME = {
    "slots": {
        "start": Arm("start", seeds=1),
        "recommended": _timed("recommended", "3e-5", _SHORT),
        "uniform": _timed("recommended", "3e-5", f"{_SHORT} {UNIFORM}"),
        "grpo": _timed("grpo", "5e-5", f"{GROUP}=4"),
    }
}
"""The arms with a budget in wall time. The three runs of a seed share two cores, which gives each 30 CPU minutes."""


def ablation(task: str, arm: str = "recommended", keys: str = "") -> tuple[int, str]:
    """Return the budget and the `Trial.arm` of a change."""
    return ARMS[task][arm].budgets[0], f"{arm} {_ABLATION_STEPS[task]} {keys}".strip()


def _runs(races: dict[str, dict[str, Arm]]) -> list[Trial]:
    return [
        Trial(task, arm.first_seed + seed, tokens, arm.keys)
        for task, arms in races.items()
        for arm in arms.values()
        for tokens in arm.budgets
        for seed in range(arm.seeds)
    ]


def equal_time_trials() -> list[Trial]:
    """Return the runs in an order in which three workers make those of a seed at the same time."""
    return sorted(_runs(EQUAL_TIME), key=lambda trial: (trial.recipe == "start", trial.seed))


def trials() -> list[Trial]:
    """Return the runs with a budget in tokens by seed, so that a part of the queue already compares the arms."""
    ablations = [
        Trial(task, seed, *ablation(task, *change))
        for task, changes in ABLATED.items()
        for change in ((), *changes.values())
        for seed in range(ABLATION_SEEDS)
    ]
    return sorted(_runs(ARMS) + ablations, key=lambda trial: (trial.split, trial.seed))


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--equal-time", action="store_true", help="the runs of SmolLM2, for three workers")
    print(*(equal_time_trials() if arguments.parse_args().equal_time else trials()), sep="\n")


if __name__ == "__main__":
    main()
