"""The cases of the bench, and the runs that each needs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from statistics import fmean
from typing import Any, NamedTuple

from benchmarks.quality.long_races.trial import GRPO, LORA_AND_LAG, SEEDS, UNTUNED, Trial

PROOF_SEEDS = SEEDS[:3]
SCHEDULE = 'learner.schedule="linear" learner.warmup_steps=10'
"""Keys that every fixed rate gets, as in the long races."""

Results = Mapping[str, Mapping[str, Any]]
"""The result of each run, by its trial."""


class Case(NamedTuple):
    task: str
    tokens: int
    """Budget in generated tokens."""
    rate: float
    """Middle of the first three fixed rates."""
    arm: str = UNTUNED

    @property
    def start(self) -> Trial:
        return Trial(self.task, SEEDS[0], 0, "start")

    def untuned(self) -> list[Trial]:
        return [Trial(self.task, seed, self.tokens, self.arm) for seed in PROOF_SEEDS]

    def fixed(self, rate: float) -> list[Trial]:
        arm = f"{self.arm} learner.lr={rate:g} {SCHEDULE}"
        return [Trial(self.task, seed, self.tokens, arm) for seed in PROOF_SEEDS]

    def search(self, results: Results) -> tuple[list[float], float | None]:
        """Return the grid of fixed rates, each twice the one before, and the one with the best mean score; None until
        all have their runs. The grid grows until that rate lies inside it."""
        rates = [self.rate / 2, self.rate, self.rate * 2]
        while all(str(trial) in results for rate in rates for trial in self.fixed(rate)):
            best = max(rates, key=lambda rate: fmean(results[str(trial)]["greedy"] for trial in self.fixed(rate)))
            if best in rates[1:-1]:
                return rates, best
            rates = [best / 2, *rates] if best == rates[0] else [*rates, best * 2]
        return rates, None

    def trials(self, results: Results) -> Iterator[Trial]:
        """Yield the runs, as far as they are known from the results so far."""
        yield self.start
        yield from (trial for rate in self.search(results)[0] for trial in self.fixed(rate))
        yield from self.untuned()


def _both(name: str, task: str, tokens: int, rates: tuple[float, float], arm: str = UNTUNED) -> dict[str, Case]:
    return {name: Case(task, tokens, rates[0], arm), f"{name}, grpo": Case(task, tokens, rates[1], f"{arm} {GRPO}")}


CASES = {
    **_both("noisy", "noisy", 250_000, (2e-4, 4e-4)),
    **_both("noisy, LoRA, lag 6", "noisy", 250_000, (1e-3, 2e-3), LORA_AND_LAG),
    **_both("noisy_dead, LoRA, lag 6", "noisy_dead", 250_000, (1e-3, 2e-3), LORA_AND_LAG),
    **_both("arithmetic", "arithmetic", 170_000, (2e-4, 4e-4)),
    **_both("spans", "spans", 25_000, (3e-5, 3e-5)),
}
