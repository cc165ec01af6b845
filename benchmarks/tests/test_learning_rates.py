"""The runs of the bench of learning rates."""

import pytest

from benchmarks.quality.learning_rates.cases import CASES
from benchmarks.quality.learning_rates.table import outcome


def test_the_untuned_arm_sets_no_key_of_the_method():
    keys = CASES["spans"].untuned()[0].config()
    assert keys.keys() == {
        "run.max_generated_tokens",
        "sampling.max_tokens",
        "run.seed",
        "metrics.port",
        "eval.every_steps",
    }


def test_the_grid_grows_until_its_best_rate_lies_inside():
    case, results = CASES["spans"], {}
    scores = {case.rate * 2**k: 0.7 - 0.02 * abs(k - 2) for k in range(-1, 4)}
    for rate, greedy in scores.items():
        assert set(case.fixed(rate)) <= set(case.trials(results))
        assert case.search(results)[1] is None
        results |= {str(trial): {"greedy": greedy} for trial in case.fixed(rate)}
    assert case.search(results) == ([*scores], 4 * case.rate)
    assert outcome(case, results) is None
    results[str(case.start)] = {"greedy": 0.5}
    results |= {str(trial): {"greedy": 0.65, "lr": 1e-5} for trial in case.untuned()}
    assert outcome(case, results).share == pytest.approx(0.75)
