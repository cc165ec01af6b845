"""`gvm-stream simulate --records`: compares policies on recorded outcomes, and prints the tables."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable
from typing import Any

import msgspec
import numpy as np
from rich.console import Console
from rich.progress import track
from rich.table import Table
from rich.text import Text
from threadpoolctl import threadpool_limits

from gvm_stream.allocator import Settings
from gvm_stream.allocator.published.elimination import Elimination
from gvm_stream.commands.simulate.records import Records, read_records
from gvm_stream.commands.simulate.replay import carry_over, oracle, replay, sample_rows
from gvm_stream.errors import ConfigError, plain

POLICIES = ("neyman", "vade", "elimination")
BUDGETS = (2.0, 8.0, 32.0)
"""Budgets to compare, in rollouts per prompt."""
MAX_ROLLOUTS = 25_000
"""Maximum number of rollouts in one simulated run, unless `--prompts` is given. Where a budget would take more, each
seed samples the prompts."""
GROUP = 4
"""Mean group size of a policy that does not select prompts."""
RECORDED_BATCH = 128

Configure = Callable[[str, dict[str, Any], dict[str, Any]], Settings]
"""Maps the name of a policy, default settings and fixed ones to its settings, with the user's overrides."""


def simulate_records(options: argparse.Namespace, configure: Configure) -> None:
    policies = {name: _settings(name, configure) for name in ["uniform", *(options.policies or POLICIES)]}
    records = read_records(options.records, options.model)
    budgets: dict[int, list[float]] = {}
    for budget in [options.per_prompt] if options.per_prompt else BUDGETS:
        size = min(len(records.rates), options.prompts or max(round(MAX_ROLLOUTS / budget), 1))
        budgets.setdefault(size, []).append(budget)
    gains: dict[str, list[float]] = {name: [] for name in policies}
    runs = [(seed, name, size) for seed in range(options.seeds) for name in policies for size in budgets]
    console = Console(stderr=True)
    with threadpool_limits(1):
        shown = track(runs, "replaying", console=console, transient=True, disable=not console.is_terminal)
        for seed, name, size in shown:
            gains[name] += replay(records, sample_rows(records, size, seed), policies[name], budgets[size], seed)
        carried = carry_over(records, options.batch or RECORDED_BATCH)
    columns = {f"{budget:g}": size for size, some in budgets.items() for budget in some}
    made = (settings.make_policy() for settings in policies.values())
    knowing = next((policy for policy in made if isinstance(policy, Elimination)), Elimination())
    oracles = [oracle(records, knowing, seed) for seed in range(options.seeds)]
    gains["oracle"] = np.repeat(oracles, len(columns)).tolist()
    rows = [{"policy": name, "model": records.model, **_figures(of, columns)} for name, of in gains.items()]
    if options.json:
        rows += [{"model": records.model, "r_squared": carried}] if carried else []
        sys.stdout.writelines(plain(msgspec.json.encode(row).decode()) + "\n" for row in rows)
    else:
        _show(records, rows, carried)


def _settings(name: str, configure: Configure) -> Settings:
    named, _, wanted = name.partition("@")
    policy, _, design = named.partition("/")

    def of(rollouts: int) -> Settings:
        fixed = {"policy": policy, "budget": {"type": "rollouts", "rollouts": rollouts}, "shadow_uniform": 0}
        fixed |= {"design": design or None, "prompts_per_step": 1, "steps": None, "retire_alpha": 0}
        single = {"coefficient": "reinforce", "min_rollouts": 1} if rollouts == 1 else {}
        return configure(name, {"max_rollouts": max(8 * rollouts, 32), **single}, fixed)

    if wanted and not wanted.isdecimal():
        raise ConfigError(f"policy {name}: expected a whole number of rollouts after @")
    settings = of(int(wanted or GROUP))
    capabilities = settings.capabilities
    if capabilities.changes_plan:
        raise ConfigError(f"policy {name} changes its plan within a group; --records takes planned designs only")
    if wanted or capabilities.meets_target:  # the adaptive rule chooses its own sizes
        return settings
    selects_prompts = capabilities.picks_prompts or capabilities.draws_prompts
    return of(1) if selects_prompts or capabilities.is_control else settings


def _figures(gains: list[float], columns: dict[str, int]) -> dict[str, Any]:
    by_seed = np.reshape(gains, (-1, len(columns)))
    seeds = len(by_seed)
    errors = (by_seed.std(axis=0, ddof=1) / seeds**0.5).round(3).tolist() if seeds > 1 else [None] * len(columns)
    return {
        "seeds": seeds,
        "prompts": columns,
        "signal_over_uniform": dict(zip(columns, by_seed.mean(axis=0).round(3).tolist(), strict=True)),
        "standard_errors": dict(zip(columns, errors, strict=True)),
    }


def _show(records: Records, rows: list[dict[str, Any]], carried: list[dict[str, float]]) -> None:
    console = Console(highlight=False, markup=False, emoji=False)
    console.print(
        plain(f"{records.model} {len(records.rates):,} prompts, pass rate {records.rates.mean():.2f}".strip())
    )
    if records.other_models:
        console.print(plain(f"--model selects another one: {', '.join(records.other_models[:20])}"))
    console.print("\nSum of p(1-p) per token over that of uniform sampling, with standard errors:")
    table = Table("rollouts a prompt", *rows[0]["prompts"], box=None)
    for row in rows:
        cells = zip(row["signal_over_uniform"].values(), row["standard_errors"].values(), strict=True)
        table.add_row(Text(row["policy"]), *(f"{x:.2f} +- {error:.2f}" if error else f"{x:.2f}" for x, error in cells))
    table.add_row("prompts a seed", *(f"{size:,}" for size in rows[0]["prompts"].values()), style="dim")
    console.print(table)
    if carried:
        console.print("\nR^2 of estimates from a prompt's first group, so many steps later:")
        table = Table(*(name.replace("_", " ") for name in carried[0]), box=None)
        for steps, *scores in map(dict.values, carried):
            table.add_row(f"{steps:,}", *(f"{score:.2f}" for score in scores))
        console.print(table)
