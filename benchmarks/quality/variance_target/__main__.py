"""Is the variance target met, without bias, and at what cost? From the tables that `freeze` has left in KEEP.

    python -m benchmarks.quality.variance_target KEEP [tiny spans smollm2] [--groups 12000] [--json]

Each figure is given for the first epoch of a new allocator, and for the next four, with a 95 % interval over seeds.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common.report import finish, parser, say
from benchmarks.quality.variance_target.draws import UNIFORM, Epochs, Exact, draw, fixed_variance
from benchmarks.quality.variance_target.frozen import load
from gvm_stream.allocator import Rollouts, Settings
from gvm_stream.allocator.arrays import Floats

TARGETS = (2, 1, 0.5, 0.25)
VISITS = {"first": slice(1), "later": slice(1, None)}
RAFT = {"coefficient": "raft", "min_rollouts": 1, "shadow_uniform": 0.0, "max_lag": 0}
RISK_BUDGETS = (2, 4, 8)


def interval(figure: Callable[..., float], *columns: Floats) -> list[float]:
    """Return a function of the means of columns [seeds, epochs], and half its interval by the jackknife over seeds."""
    means = np.array([column.mean(1) for column in columns])
    without = [figure(*np.delete(means, seed, 1).mean(1)) for seed in range(means.shape[1])]
    return [round(float(figure(*means.mean(1))), 3), round(float(2 * np.std(without) * (len(without) - 1) ** 0.5), 3)]


def oracle(prompts: Sequence[Exact]) -> float:
    """Return how many times fewer tokens Neyman allocation with the true rates and costs takes than uniform groups. It
    counts squared norms as proportional to tokens."""
    rates, costs = np.array([(one.responses.pass_rate, one.responses.cost) for one in prompts]).T
    plans = ((1 + scale * np.sqrt(rates * (1 - rates))).round().clip(2, 32) for scale in np.geomspace(1, 1000, 2000))
    sizes = next(sizes for sizes in plans if fixed_variance(prompts, sizes) <= fixed_variance(prompts, UNIFORM))
    return round(float(UNIFORM * costs.sum() / (sizes @ costs)), 3)


def of_target(prompts: Sequence[Exact], target: float, found: Epochs) -> dict[str, list[float]]:
    sizes, cost = np.geomspace(200, 2, 400), sum(one.responses.cost for one in prompts)
    variances, wanted = [fixed_variance(prompts, n) for n in sizes], target * fixed_variance(prompts, UNIFORM)
    gradient, variance = sum(one.gradient @ one.scores for one in prompts), found.error - found.luck
    by_seed = found.deviation.mean(1)
    return {
        "variance_over_target": interval(lambda v: v / wanted, variance),
        "times_fewer_tokens": interval(lambda v, t: np.interp(v, variances, sizes) * cost / t, variance, found.tokens),
        "mean_along_gradient": interval(lambda along: 1 + along / (gradient @ gradient), found.deviation @ gradient),
        "mean_error_over_chance": [
            round(float((by_seed.mean(0) ** 2).sum() / by_seed.var(0, ddof=1).sum() * len(by_seed)), 3)
        ],
    }


def against_gvm(gvm: Epochs, arms: Sequence[Epochs]) -> list[float]:
    """Return how many times fewer tokens give the error of two-stage GVM, between arms of rising cost. It is a lower
    bound if the cheapest arm is below that error, and an upper one if the dearest is above it."""

    def figure(*means: float) -> float:
        (error, *errors), (tokens, *costs) = np.log(means).reshape(-1, 2).T
        return float(np.exp(tokens - np.interp(-error, -np.minimum.accumulate(errors), costs)))

    return interval(figure, *(column for arm in (gvm, *arms) for column in (arm.raft_error, arm.tokens)))


def measure(prompts: Sequence[Exact], seeds: Sequence[int]) -> dict[str, Any]:
    arms = {target: Settings(variance_target=target, max_lag=0) for target in TARGETS}
    arms |= {f"risk {n}": Settings(policy="raft_risk", budget=Rollouts(rollouts=n), **RAFT) for n in RISK_BUDGETS}
    arms["gvm"] = Settings(policy="gvm_two_stage", budget=Rollouts(rollouts=2 * UNIFORM), **RAFT)
    drawn = {name: draw(prompts, settings, seeds) for name, settings in arms.items()}
    result = {"prompts": len(prompts), "seeds": len(seeds), "oracle_times_fewer_tokens": oracle(prompts)}
    for visit, epochs in VISITS.items():
        found = {name: Epochs(*(column[:, epochs] for column in arm)) for name, arm in drawn.items()}
        result[visit] = {str(target): of_target(prompts, target, found[target]) for target in TARGETS} | {
            "raft_error_over_gvm": {
                str(name): round(arm.raft_error.mean() / found["gvm"].raft_error.mean(), 3)
                for name, arm in found.items()
            },
            "target_against_gvm": against_gvm(found["gvm"], [found[target] for target in TARGETS]),
            "raft_risk_against_gvm": against_gvm(found["gvm"], [found[f"risk {n}"] for n in RISK_BUDGETS]),
        }
    return result


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("keep", type=Path)
    arguments.add_argument("models", nargs="*", default=["tiny", "spans", "smollm2"])
    arguments.add_argument("--groups", type=int, default=12_000, help="first visits for each figure")
    options, result = arguments.parse_args(), {}
    for name in options.models:
        prompts = [*map(Exact, load(options.keep / f"{name}.frozen"))]
        result[name] = measure(prompts, range(100, 100 + max(2, options.groups // len(prompts))))
        say(f"{name} is done")
    finish(result, as_json=options.json)


if __name__ == "__main__":
    main()
