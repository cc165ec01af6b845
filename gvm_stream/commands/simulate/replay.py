"""Runs the allocator's planner and estimates on records. The model stands still: this measures signal, not learning."""

from __future__ import annotations

from dataclasses import replace

import msgspec
import numpy as np

from gvm_stream.allocator import OnlineAllocator, Settings
from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.published.elimination import Elimination
from gvm_stream.allocator.statistics.posterior import Posterior
from gvm_stream.commands.simulate.records import Records

STEPS_PER_EPOCH = 8


def sample_rows(records: Records, size: int, seed: int) -> Ints:
    return np.random.default_rng(seed).permutation(len(records.rates))[:size]


def replay(records: Records, rows: Ints, settings: Settings, budgets: list[float], seed: int) -> list[float]:
    """Return the sum of p(1-p) per token over that of uniform sampling, after each of the `budgets`, in rollouts a
    prompt. Outcomes are drawn at the recorded rates; a response has the mean length of its prompt."""
    rng = np.random.default_rng((seed, 1))
    rates, costs = records.true_rates(rows, rng), records.costs[rows]
    per_step = max(1, round(len(rows) / STEPS_PER_EPOCH / settings.budget.rollouts))
    steps = round(max(budgets) * STEPS_PER_EPOCH) + 1
    settings = msgspec.structs.replace(settings, prompts_per_step=per_step, steps=steps)
    allocator = _allocator(records, rows, settings, seed)
    observe, spent, step, gains = allocator.estimates.observe, np.zeros(len(rows)), 0, []
    for budget in budgets:
        while spent.sum() < budget * len(rows):
            planned = allocator.planner.plan_batch(allocator.prompts, step, step, lambda _: False)
            prompts, sizes = np.array([visit[:2] for visit in planned]).T
            spent[prompts] += sizes
            outcomes = prompts, sizes, rng.binomial(sizes, rates[prompts]), np.rint(sizes * costs[prompts])
            for prompt, n, k, tokens in np.column_stack(outcomes).astype(np.int64).tolist():
                observe(prompt, successes=k, failures=n - k, tokens=tokens, completed=n, version=step)
            step += 1
        gains.append(_gain(spent, rates, costs))
    return gains


def oracle(records: Records, policy: Elimination, seed: int) -> float:
    """Return the same figure for the chances that `policy` gives if it knows the true rates and costs."""
    rows = np.arange(len(records.rates))
    rates, costs = records.true_rates(rows, np.random.default_rng(seed)), records.costs
    view = _allocator(records, rows, Settings(policy="neyman"), seed).planner.prompt_stats(rows, 0)
    return _gain(policy.chances(replace(view, posterior=Posterior.exactly(rates), cost=costs)), rates, costs)


def carry_over(records: Records, batch: int) -> list[dict[str, float]]:
    """Return R^2 of estimates from a prompt's first group alone, for the share accepted in later groups of a recorded
    run with `batch` prompts a step. Empty unless most prompts have several groups.

    `old_count` is the share of the first group itself. `learned` is told nothing else, so its drift is the default. For
    `learned_in_run`, either half of the prompts is followed through the run while the other half is asked about.
    """
    seen = np.array([len(of) for of in records.history] or [0])
    rows = np.flatnonzero(seen > np.median(seen) / 2)
    if len(rows) < 8 or (visits := int(seen[rows].min())) < 2:
        return []
    counts = np.array([records.history[i][:visits] for i in rows])
    shares, everyone = counts[..., 0] / counts[..., 1], np.arange(len(rows))
    versions = np.rint(np.arange(visits) * max(len(rows) / batch, 1)).astype(np.int64).tolist()

    def estimates(settings: Settings, followed: Ints) -> Floats:
        known, found = _allocator(records, rows, settings, 0).estimates, []
        for visit, version in enumerate(versions):
            found.append(known.posterior(everyone, version).mean())
            for i in np.random.default_rng(visit).permutation(followed if visit else everyone).tolist():
                k, n = counts[i, visit].tolist()
                known.observe(i, successes=k, failures=n - k, tokens=n, completed=n, version=version)
        return np.column_stack(found)

    learned, odd = Settings(policy="neyman", estimates="learned"), everyone % 2 == 1
    predicted = {
        "old_count": shares[:, :1],
        "counts": estimates(Settings(policy="neyman"), everyone[:0]),
        "learned": estimates(learned, everyone[:0]),
        "learned_in_run": np.where(odd[:, None], estimates(learned, everyone[~odd]), estimates(learned, everyone[odd])),
    }
    errors, variance = {name: np.square(p - shares).mean(axis=0) for name, p in predicted.items()}, shares.var(axis=0)
    return [
        {"steps": versions[i], **{name: float(1 - error[i] / variance[i]) for name, error in errors.items()}}
        for i in sorted({1, 5, 10, 20, visits - 1})
        if i < visits and variance[i] > 0
    ]


def _allocator(records: Records, rows: Ints, settings: Settings, seed: int) -> OnlineAllocator:
    allocator, ids = OnlineAllocator(settings, seed=seed), [str(row) for row in rows.tolist()]
    allocator.add(ids)
    if settings.learns:
        allocator.describe(ids, records.features(rows))
    return allocator


def _gain(rollouts: Floats, rates: Floats, costs: Floats) -> float:
    signal = rates * (1 - rates)
    return float(rollouts @ signal / (rollouts @ costs) * costs.sum() / signal.sum()) if signal.any() else 1.0
