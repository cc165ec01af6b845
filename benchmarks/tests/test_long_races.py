"""The statistics by which long races are compared, and the keys of their arms."""

from pathlib import Path

import numpy as np
import pytest

from benchmarks.quality.long_races import lag, untuned
from benchmarks.quality.long_races.published import ARMS, EQUAL_TIME, equal_time_trials, trials
from benchmarks.quality.long_races.results import ablations, differing_kinds, pooled_margin, published, saving
from benchmarks.quality.long_races.table import headline, published_tables, ratio

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "benchmarks/results/long_races.jsonl"


def runs(tokens, *accuracies):
    return {seed: {"tokens": tokens, "greedy": accuracy} for seed, accuracy in enumerate(accuracies)}


@pytest.mark.parametrize(("target", "shown"), [(0.4, "12.0"), (0.55, "4.0"), (0.7, "< 3.0")])
def test_a_saving_is_interpolated_between_budgets_and_never_beyond_them(target, shown):
    assert ratio(saving(0.3, [runs(100, 0.5), runs(200, 0.6)], runs(600, target), "tokens")) == shown


def test_the_interval_of_a_saving_covers_the_true_one(monkeypatch):
    monkeypatch.setattr("benchmarks.quality.long_races.results.GRID", 100)
    rng, covered = np.random.default_rng(0), 0
    for _ in range(100):
        *arm, baseline = (runs(n, *rng.normal(mean, 0.03, 5)) for n, mean in ((100, 0.5), (200, 0.6), (600, 0.55)))
        found = saving(0.3, arm, baseline, "tokens")
        covered += (found.low or 0) <= 4 <= (found.high or 0)
    assert 90 <= covered < 100


def test_a_saving_has_no_upper_bound_if_the_baseline_may_not_have_learned():
    assert ratio(saving(0.3, [runs(100, 0.5, 0.5)], runs(200, 0.3, 0.5), "tokens")) == "4.0 (< 2.0 to ∞)"


def test_the_pooled_interval_covers_the_difference_of_two_arms():
    rng, covered = np.random.default_rng(0), 0
    for _ in range(1000):
        accuracies = rng.normal([[0.5], [0.6], [0.3], [0.4]], 0.02, (4, 2))
        error = accuracies[1].mean() - accuracies[0].mean() - 0.1
        covered += abs(error) <= pooled_margin([runs(100, *arm) for arm in accuracies])
    assert 930 <= covered <= 970


def test_a_category_differs_only_beyond_its_interval():
    arm = {seed: {"kinds": {"worse": 0.3 + seed / 100, "noisy": seed / 3}} for seed in range(3)}
    baseline = {seed: {"kinds": {"worse": 0.5, "noisy": 0.5}} for seed in range(4)}
    assert differing_kinds(arm, baseline) == {"worse": pytest.approx(-0.19)}


def test_the_published_queue_is_that_of_the_recorded_runs():
    races = published(RESULTS, ARMS | EQUAL_TIME)
    recorded = [runs for arms in races.values() for arm in arms.values() for runs in arm]
    recorded += (runs for arms in ablations(RESULTS).values() for runs in arms.values())
    assert {run["trial"] for runs in recorded for run in runs.values()} == set(map(str, trials() + equal_time_trials()))


def test_the_manual_has_the_recorded_cost_of_lag():
    assert lag.table(RESULTS.with_name("untuned.jsonl")) in (ROOT / "docs/results.md").read_text()


def test_the_manual_has_the_recorded_runs_of_the_untuned_call():
    assert f"\n{untuned.table(RESULTS.with_name('untuned.jsonl'))}\n<!--" in (ROOT / "docs/results.md").read_text()


def test_the_manual_and_the_readme_have_the_figures_of_the_recorded_runs():
    for table in published_tables(RESULTS):
        assert f"\n{table}\n\n" in (ROOT / "docs/results.md").read_text()
    assert headline(RESULTS) in (ROOT / "README.md").read_text()
