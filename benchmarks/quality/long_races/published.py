"""The runs behind docs/results.md. `python -m benchmarks.quality.long_races.published > QUEUE` writes their queue."""

from __future__ import annotations

from typing import NamedTuple

from benchmarks.quality.long_races.tasks import TASKS
from benchmarks.quality.long_races.trial import FIRST_PROOF_SEED, Trial


class Arm(NamedTuple):
    keys: str
    """As `Trial.arm`."""
    seeds: int
    baselines: tuple[str, ...] = ()
    """Names of the arms that it is compared with."""


DECAY = 'learner.schedule="linear" learner.warmup_steps=10'
SELECTION = f'recommended allocation.policy="elimination" {DECAY} learner.lr=1e-4'
UNIFORM = (
    'recommended allocation.policy="uniform" allocation.estimates="learned" allocation.rollouts_per_prompt=2 '
    f"allocation.prompts_per_step=32 {DECAY} learner.lr=1e-4"
)
SHORT_BUDGET = TASKS["sums"].keys["run.max_generated_tokens"] * 2 // 5
TRL = "trl learning_rate=1e-4"
OLD_DEFAULTS = (
    'rloo allocation.policy="elimination" allocation.options={"focus":1,"choose_size":true} allocation.cost="seconds" '
    'allocation.max_lag=2 learner.advantage="allocated" learner.advantage_options={"failed":0} '
    'learner.aggregate="token_mean" learner.lr=2e-5 learner.mini_batches=2'
)


def _recipe(name: str, rate: str = "1e-4", size: str = "rollouts_per_prompt=4") -> str:
    return f"{name} allocation.{size} {DECAY} learner.lr={rate} learner.mini_batches=2"


def _main_arms(baseline: str, rate: str) -> dict[str, Arm]:
    return {
        "start": Arm("start", 1),
        "recommended": Arm(SELECTION, 5, (baseline, "uniform")),
        "uniform": Arm(UNIFORM, 5, (baseline,)),
        baseline: Arm(_recipe(baseline, rate), 5),
        "supervised": Arm("supervised", 1),
    }


ARMS = {
    "sums": {
        **_main_arms("dapo", "1.5e-4"),
        "recommended, 40 % of the tokens": Arm(f"{SELECTION} run.max_generated_tokens={SHORT_BUDGET}", 1, ("dapo",)),
        "grpo": Arm(_recipe("grpo"), 3),
        "reinforce_ada": Arm(_recipe("reinforce_ada", size="prompts_per_step=16"), 3, ("grpo",)),
        "raft_pp": Arm(_recipe("raft_pp"), 3, ("recommended",)),
        "gvm_raft_pp": Arm(_recipe("gvm_raft_pp"), 3, ("raft_pp",)),
        "TRL": Arm(TRL, 3),
        "TRL with the allocator": Arm(
            TRL + ' allocation={"focus":1,"cost_power":0.5,"max_ratio":4,"margin":0.0125}', 3, ("TRL",)
        ),
    },
    "calls": _main_arms("grpo", "5e-5"),
    "slots": {
        "recommended": Arm("recommended", 3, ("keys of 14a68be", "grpo")),
        "keys of 14a68be": Arm(OLD_DEFAULTS, 3),
        "grpo": Arm(_recipe("grpo", "2e-5"), 3),
    },
}
"""The arms by task and name."""


def trials() -> list[Trial]:
    """Return all runs by seed, so that a part of the queue already compares the arms."""
    arms = [(task, arm) for task, named in ARMS.items() for arm in named.values()]
    runs = [Trial(task, FIRST_PROOF_SEED + seed, arm.keys) for task, arm in arms for seed in range(arm.seeds)]
    return sorted(runs, key=lambda trial: trial.seed)


if __name__ == "__main__":
    print(*trials(), sep="\n")
