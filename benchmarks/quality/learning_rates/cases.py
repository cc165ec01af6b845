"""The cases of the bench, and the runs that each needs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from benchmarks.quality.long_races import lag
from benchmarks.quality.long_races.trial import SEEDS, UNTUNED, Trial

TUNING_SEED, PROOF_SEEDS = 1, SEEDS[:3]
SCHEDULE = 'learner.schedule="linear" learner.warmup_steps=10'
"""Keys that every fixed rate gets, as in the long races."""

Results = Mapping[str, Mapping[str, Any]]
"""The result of each run, by its trial."""


class Case(NamedTuple):
    task: str
    tokens: int
    """Budget in generated tokens."""
    rates: tuple[float, float, float]
    arm: str = UNTUNED

    @property
    def start(self) -> Trial:
        return Trial(self.task, SEEDS[0], 0, "start")

    def untuned(self, seed: int) -> Trial:
        return Trial(self.task, seed, self.tokens, self.arm)

    def fixed(self, seed: int, rate: float) -> Trial:
        arm = self.arm.removesuffix(f" {lag.CURVE}")
        return Trial(self.task, seed, self.tokens, f"{arm} learner.lr={rate:g} {SCHEDULE}")

    def tuning(self, rate: float) -> Trial:
        return self.fixed(TUNING_SEED, rate)

    def best_rate(self, results: Results) -> float | None:
        """Return the rate with the highest score on the tuning seed; None until all three have one."""
        runs = {rate: results.get(str(self.tuning(rate))) for rate in self.rates}
        return max(runs, key=lambda rate: runs[rate]["greedy"]) if all(runs.values()) else None

    def trials(self, results: Results, seeds: int) -> Iterator[Trial]:
        """Yield the runs of the first proof `seeds`, as far as they are known from the results so far."""
        yield from map(self.tuning, self.rates)
        yield self.start
        yield from map(self.untuned, PROOF_SEEDS[:seeds])
        if best := self.best_rate(results):
            yield from (self.fixed(seed, best) for seed in PROOF_SEEDS[:seeds])


def _around(rate: float) -> tuple[float, float, float]:
    return rate / 2, rate, rate * 2


CASES = {
    "noisy": Case(lag.TASK, lag.TOKENS, _around(4e-4)),
    "noisy, 1 GPU": Case(lag.TASK, lag.TOKENS, _around(2e-3), lag.one_gpu()["default"].keys),
    "noisy, 1 GPU, grpo": Case(lag.TASK, lag.TOKENS, _around(2e-3), lag.one_gpu()["grpo"].keys),
    "noisy, 8 GPUs": Case(lag.TASK, lag.TOKENS, _around(3e-4), lag.chosen(8)),
    "arithmetic": Case("arithmetic", 170_000, _around(2e-4)),
    "spans": Case("spans", 25_000, _around(3e-5)),
}
"""The untuned runs are also those of the races against TRL and under lag."""
