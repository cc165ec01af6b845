"""The arithmetic by which long races are compared, and the solutions of their task `sums`."""

import random
from pathlib import Path

import pytest

from benchmarks.quality.long_races.results import compare
from benchmarks.quality.long_races.table import differences, published_tables
from benchmarks.quality.long_races.tasks import same_result, worked

ROOT = Path(__file__).parents[2]


def runs(*accuracies, seconds=10):
    curve = [[100 * number, seconds * number, accuracy] for number, accuracy in enumerate(accuracies, 1)]
    return {100: {"curve": curve, "accuracy": accuracies[-1], "pass": 0.9, "kinds": {}, "gain": None}}


def test_a_baseline_is_not_charged_for_its_plateau():
    found = compare(runs(0.4, 0.6, 0.7, 0.7, seconds=20), runs(0.3, 0.4, 0.5, 0.5))
    assert (found["tokens"]["times"], found["seconds"]["times"]) == pytest.approx((2, 1))
    assert (found["accuracy"], found["missed"]) == ("0.200", 0)


def test_a_run_that_misses_the_target_is_counted_as_such():
    assert compare(runs(0.3, 0.4), runs(0.3, 0.5))["missed"] == 1


def test_a_short_run_that_misses_the_target_has_no_saving():
    assert differences(runs(0.4), runs(0.3, 0.4, 0.5)) == ["-0.100", "0.000", "0.100", "not reached", "not reached"]
    assert differences(runs(0.4, 0.5), runs(0.3, 0.4, 0.5)) == ["0.000", "0.000", "0.100", "1.50", "1.50"]


@pytest.mark.parametrize(("arm", "baseline"), [((0.7, 0.8), (0.4, 0.6)), ((0.4, 0.8), (0.7, 0.6))])
def test_a_target_that_is_passed_before_the_first_evaluation_gives_no_saving(arm, baseline):
    assert differences(runs(*arm), runs(*baseline)) == ["0.200", "0.000", "0.200", "not measured", "not measured"]


def test_a_longer_run_is_compared_where_the_shorter_one_ends():
    longer, shorter = runs(0.5, 0.6, 0.8, 0.9, seconds=8), runs(0.4, 0.5)
    for pair, leads in ((longer, shorter), ("0.100", "0.200")), ((shorter, longer), ("-0.100", "-0.200")):
        found = compare(*pair)
        assert (found["accuracy_at_equal_tokens"], found["accuracy_at_equal_seconds"]) == leads


def test_a_curve_is_not_extended_to_before_its_first_evaluation():
    assert compare(runs(0.7, 0.8, seconds=30), runs(0.4, 0.5))["accuracy_at_equal_seconds"] is None


def test_the_manual_has_the_tables_of_the_recorded_runs():
    for table in published_tables(ROOT / "benchmarks/results/long_races.jsonl"):
        assert f"\n{table}\n\n" in (ROOT / "docs/results.md").read_text()


def test_worked_solutions_end_in_the_right_result():
    rng = random.Random(0)
    for _ in range(200):
        (small, large), digit = sorted(rng.choices(range(5000), k=2)), rng.randrange(10)
        for operator, result in (("+", large + small), ("-", large - small)):
            assert same_result(worked(f"* {operator} {large} {small} {digit}")["solution"], str(result * digit))
