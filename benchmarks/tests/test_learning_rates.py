"""The runs of the bench of learning rates, and its published table."""

from pathlib import Path

import pytest

from benchmarks.quality.learning_rates.cases import CASES
from benchmarks.quality.learning_rates.table import outcome, read, table

ROOT = Path(__file__).parents[2]


def test_the_untuned_arm_sets_no_key_of_the_method():
    keys = CASES["spans"].untuned(201).config()
    assert keys.keys() == {"run.max_generated_tokens", "sampling.max_tokens", "run.seed", "metrics.port"}


def test_the_best_rate_of_the_tuning_seed_is_compared_on_other_seeds():
    case = CASES["spans"]
    results = {str(case.tuning(rate)): {"greedy": 0.7 if rate == case.rates[2] else 0.6} for rate in case.rates}
    assert case.fixed(201, case.rates[2]) in case.trials(results, seeds=1)
    assert outcome(case, results) is None
    results[str(case.start)] = {"greedy": 0.5}
    results[str(case.fixed(201, case.rates[2]))] = {"greedy": 0.7}
    results[str(case.untuned(201))] = {"greedy": 0.65, "lr": 1e-5}
    assert outcome(case, results).share == pytest.approx(0.75)


def test_the_manual_has_the_figures_of_the_recorded_runs():
    results = read(ROOT / "benchmarks/results/races.jsonl")
    assert {str(trial) for case in CASES.values() for trial in case.trials(results, seeds=3)} <= results.keys()
    assert table(results) in (ROOT / "docs/results.md").read_text()
