"""Vary each constant of the adaptive rule, and remove each special case.

    python -m benchmarks.quality.adaptive_rule.constants RECORDS KEEP [PART ...]

RECORDS has the records, and KEEP the tables `tiny`, `spans` and `noisy` of `variance_target.freeze`. A line of JSON is
printed for each variant. The first two of a part are the unchanged rule with different seeds, and so show the noise.
"""

from __future__ import annotations

import argparse
import json
import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from itertools import islice
from pathlib import Path
from pkgutil import resolve_name
from statistics import geometric_mean
from unittest.mock import patch

import numpy as np
from threadpoolctl import threadpool_limits

from benchmarks.quality.adaptive_rule.measures import noise, signal
from benchmarks.quality.adaptive_rule.pools import REASONERS, of_gradients, of_rates, of_responses
from benchmarks.quality.variance_target.adaptive import batches
from benchmarks.quality.variance_target.draws import Exact
from benchmarks.quality.variance_target.frozen import load
from tests.support.reward_cases import error_per_token

FROZEN = "tiny", "spans", "noisy"
KINDS = "pass or fail", "scales by task", "length penalty", "rare outliers", "missing verdicts"
SELECTED = "Phi-4-reasoning", "MATH, Qwen2.5-Math-1.5B-Instruct"


def variance(records: Path, keep: Path, seed: int) -> dict[str, float]:
    """Return squared error times tokens over that of groups of eight, and the share of tokens that are trained on."""
    long = [noise(of_responses(records, name, 0.67), 32, seed) for name in REASONERS]
    short = [noise(of_gradients(keep, name), 24, seed + more, 64) for name in FROZEN for more in (0, 1)]
    return {
        "records": geometric_mean(one.expected for one in long),
        "gradients": geometric_mean(one.expected for one in short),
        "dead": noise(of_rates(records, "Reasoning Gym"), 24, seed).expected,
        "trained": float(np.mean([one.trained for one in long + short])),
    }


def selection(records: Path, keep: Path, seed: int) -> dict[str, float]:
    """Return the signal per token over that of uniform sampling."""
    return {name: signal(of_rates(records, name), 50, seed).gain for name in SELECTED}


def target(records: Path, keep: Path, seed: int) -> dict[str, float]:
    """Return the variance over a given target of 0.5, and the rollouts per prompt that it takes."""
    played = [one for more in (0, 1) for one in islice(batches(_exact(keep), 0.5, seed + more, factor=0), 40)]
    error, uniform, size = np.mean([(one.error, one.uniform, one.rollouts / len(one.groups)) for one in played], 0)
    return {"over_target": error / uniform / 0.5, "rollouts": size}


def rewards(records: Path, keep: Path, seed: int) -> dict[str, float]:
    """Return the greatest squared error per token over that of groups of four, for some kinds of reward."""
    cases = (0.01, 300, 30.0), (0.5, 5000, 1.0), (0.99, 300, 1.0)
    return {kind: max(error_per_token(kind, p, seed, n, 20, k) for p, n, k in cases) for kind in KINDS}


@cache
def _exact(keep: Path) -> list[Exact]:
    return [*map(Exact, load(keep / "noisy.frozen"))]


CONSTANTS: dict[Callable[[Path, Path, int], dict[str, float]], str] = {
    variance: """rule.BETWEEN_PROMPTS rule.MAX_WEIGHT rule.SCALES rule.MIN_MEAN_SIZE rule.MAX_BASELINE_ERROR
        baseline.MIN_BASELINE feedback.PRIOR_ROLLOUTS feedback.PRIOR_NORMS feedback.MAX_CHANGE feedback.UNIT_RATE
        variance.PRIOR_SLOPES variance.PRIOR_PRECISION variance.MAX_SLOPE variance.MIN_RELATIVE variance.MEMORY""",
    selection: """curriculum.COST_POWER curriculum.MIN_PREFERENCE curriculum.MAX_PREFERENCE curriculum.KEPT_SHARE
        curriculum.MAX_SIGNAL planner.PRIOR_SAMPLE selection.draw.MIN_CANDIDATES selection.draw.MAX_CANDIDATES""",
    target: """rule.FIRST_ROUND rule.GROWTH rule.SMALL_GROUP feedback.CORRECTION_GROUPS feedback.MAX_CORRECTION
        planner.MIN_REWARD_VARIANCE""",
    rewards: "rule.MAX_BASELINE_ERROR planner.MAX_GRADE_RATIO rounds.MAX_MISSING statistics.reward_scale.RARE",
}
"""The constants that each measure can tell apart. They are halved and doubled."""
REMOVALS: dict[Callable[[Path, Path, int], dict[str, float]], dict[str, tuple[str, object]]] = {
    variance: {
        "k = 1": ("planner.norm_ratios", lambda stats: np.ones(len(stats.prompts))),
        "no rounding of the baseline": ("baseline.MIN_BASELINE", 0.0),
        "no smallest group by the baseline": ("rule.Candidates.with_good_baselines", lambda self: self),
        "no least mean size": ("rule.MIN_MEAN_SIZE", 0.0),
        "no skipping": ("rule.MAX_WEIGHT", 1.0),
        "no learned slopes": ("variance.VarianceModel.observe", lambda *_: None),
    },
    selection: {
        "full strength throughout": ("planner.strength_at", lambda gain: 1.0),
        "full strength from a gain of 1.5": ("curriculum.STRENGTH_GAINS", (1, 1.5)),
        "no preference for short responses": ("curriculum.COST_POWER", 0.0),
        "preferences of at most 4": ("curriculum.MAX_PREFERENCE", 4.0),
        "preferences of at least 0.25": ("curriculum.MIN_PREFERENCE", 0.25),
    },
    target: {"no correction": ("feedback.MAX_CORRECTION", 0.0), "one round": ("rule.SMALL_GROUP", math.inf)},
    rewards: {
        "no smallest group by the baseline": ("rule.Candidates.with_good_baselines", lambda self: self),
        "no bound on a prompt's grades": ("planner.MAX_GRADE_RATIO", 1e9),
        "no skipping": ("rule.MAX_WEIGHT", 1.0),
    },
}


def _path(name: str) -> str:
    return f"gvm_stream.allocator.{'' if name.startswith(('selection', 'statistics')) else 'adaptive.'}{name}"


def variants(measure: Callable[..., object]) -> Iterator[tuple[str, int, AbstractContextManager[object]]]:
    """Yield the name, the seed and the change of each variant."""
    yield from (("unchanged", seed, nullcontext()) for seed in (0, 2))
    for name, (path, value) in REMOVALS[measure].items():
        yield name, 0, patch(_path(path), value)
    for name in CONSTANTS[measure].split():
        for factor in (0.5, 2):
            value = resolve_name(_path(name))
            changed = tuple(factor * one for one in value) if type(value) is tuple else type(value)(factor * value)
            yield f"{name} x {factor}", 0, patch(_path(name), changed)


def main() -> None:
    parts = {measure.__name__: measure for measure in CONSTANTS}
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("records", type=Path)
    arguments.add_argument("keep", type=Path)
    arguments.add_argument("parts", nargs="*", metavar="PART", help=f"of {', '.join(parts)}; by default all")
    options = arguments.parse_args()
    for part in options.parts or parts:
        for name, seed, change in variants(parts[part]):
            with change, threadpool_limits(1):
                found = parts[part](options.records, options.keep, seed)
            rounded = {key: round(float(value), 3) for key, value in found.items()}
            print(json.dumps({"part": part, "variant": name} | rounded), flush=True)


if __name__ == "__main__":
    main()
