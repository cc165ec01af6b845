"""The cases of the bench, and the runs that each needs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from benchmarks.quality.long_races.trial import FIRST_PROOF_SEED, UNTUNED, Trial

TUNING_SEED = 1
SCHEDULE = 'learner.schedule="linear" learner.warmup_steps=10'
"""Keys that every fixed rate gets, as in the long races."""
WARNING_BATCHES = 5

Results = Mapping[str, Mapping[str, Any]]
"""The result of each run, by its trial."""


class Case(NamedTuple):
    task: str
    tokens: int
    """Budget in generated tokens; 0 if the `keys` have one."""
    rates: tuple[float, float, float]
    keys: str = ""
    seeds: int = 3
    tuned: bool = True
    """False if it takes the best rate of the case without its `keys`."""

    @property
    def start(self) -> Trial:
        return Trial(self.task, FIRST_PROOF_SEED, 0, "start")

    def untuned(self, seed: int) -> Trial:
        return Trial(self.task, seed, self.tokens, f"{UNTUNED} {self.keys}".strip())

    def fixed(self, seed: int, rate: float) -> Trial:
        trial = self.untuned(seed)
        return trial._replace(arm=f"{trial.arm} learner.lr={rate:g} {SCHEDULE}")

    def tuning(self, rate: float) -> Trial:
        return (self if self.tuned else self._replace(keys="")).fixed(TUNING_SEED, rate)

    def tenfold(self, rate: float) -> Trial:
        """Return the first batches of a call that gives ten times this rate, and no warm-up."""
        keys = [word for word in self.keys.split() if not word.startswith("run.steps")]
        arm = " ".join([UNTUNED, *keys, f"learner.lr={10 * rate:g}", f"run.steps={WARNING_BATCHES}"])
        return Trial(self.task, TUNING_SEED, 0, arm)

    def best_rate(self, results: Results) -> float | None:
        """Return the rate with the highest score on the tuning seed; None until all three have one."""
        runs = {rate: results.get(str(self.tuning(rate))) for rate in self.rates}
        return max(runs, key=lambda rate: runs[rate]["greedy"]) if all(runs.values()) else None

    def proof_seeds(self) -> range:
        return range(FIRST_PROOF_SEED + 1, FIRST_PROOF_SEED + 1 + self.seeds)

    def trials(self, results: Results, seeds: int) -> Iterator[Trial]:
        """Yield the runs of the first proof `seeds`, as far as they are known from the results so far."""
        yield from map(self.tuning, self.rates)
        yield self.start
        yield from map(self.untuned, self.proof_seeds()[:seeds])
        if best := self.best_rate(results):
            yield from (self.fixed(seed, best) for seed in self.proof_seeds()[:seeds])
            yield self.tenfold(best)


def _around(rate: float) -> tuple[float, float, float]:
    return rate / 2, rate, rate * 2


def _varied(task: str, tokens: int, rate: float, lora_rate: float) -> dict[str, Case]:
    """Return a task with one change at a time. Updates on more rollouts get higher rates to choose from."""
    return {
        task: Case(task, tokens, _around(rate)),
        f"{task}-lora": Case(task, tokens, _around(lora_rate), "learner.lora_rank=16"),
        f"{task}-bfloat16": Case(task, tokens, _around(rate), 'model.dtype="bfloat16"', tuned=False),
        f"{task}-fourfold-batch": Case(task, tokens, _around(2 * rate), "allocation.prompts_per_step=256"),
        f"{task}-lag-4": Case(task, tokens, _around(rate), "allocation.max_lag=4", tuned=False),
        f"{task}-grpo": Case(task, tokens, _around(2 * rate), 'run.recipe="grpo"'),
        f"{task}-30-batches": Case(task, 0, _around(rate), "run.steps=30"),
    }


CASES = {
    **_varied("arithmetic", 70_000, 2e-4, 1e-3),
    **_varied("roles", 9_000, 3e-5, 3e-4),
    "spans": Case("spans", 12_000, _around(3e-5)),
    "slots": Case("slots", 0, _around(3e-5), "run.steps=16", seeds=1),
    "calls": Case("calls", 0, _around(3e-5), "run.steps=8", seeds=1),
}
