"""The working time of an engine is divided between prefill and decoding."""

import numpy as np
import pytest

from gvm_stream.producers.engine_time import EngineTimer


def test_steps_that_do_both_are_divided_by_what_a_prompt_token_adds():
    timer, rng, generated = EngineTimer(), np.random.default_rng(0), 0
    for _ in range(10):
        for prefilled, rows in zip(rng.integers(1, 500, 20).tolist(), rng.integers(1, 64, 20).tolist(), strict=True):
            timer.step(0.04 + 0.002 * prefilled + 0.005 * rows, prefilled, rows)
            generated += rows
        totals = timer.totals()
    assert totals.prefill_seconds / totals.prefilled_tokens == pytest.approx(0.002)
    assert (totals.generated_tokens, totals.decode_seconds) == (
        generated,
        pytest.approx(200 * 0.04 + 0.005 * generated),
    )


def test_tokens_that_new_groups_share_do_not_distort_the_cost_of_their_prompts():
    timer = EngineTimer()
    for groups, rows in np.random.default_rng(0).integers(1, 9, (50, 2)).tolist():
        timer.step(0.04 + 0.002 * 30 * groups + 0.005 * rows, 30 * groups, rows + 7 * groups, shared=7 * groups)
    totals = timer.totals()
    assert totals.prefill_seconds / totals.prefilled_tokens == pytest.approx(0.002)
    assert totals.decode_seconds == pytest.approx(50 * 0.04 + 0.005 * (totals.generated_tokens - totals.shared_tokens))


def test_an_engine_that_counts_no_prompt_tokens_spends_all_its_time_decoding():
    timer = EngineTimer()
    timer.step(0.5, 0, 10)
    timer.update(2.0)
    totals = timer.totals()
    assert (totals.prefill_seconds, totals.decode_seconds, totals.update_seconds) == (0, 0.5, 2)


def test_the_steps_of_a_chunked_prefill_are_charged_to_its_tokens() -> None:
    timer = EngineTimer()
    for rows in (1, 4, 2):
        timer.step(0.1, 0, rows)
        for _ in range(5):
            timer.step(2.1, 0, rows, prefilling=True)
        timer.step(0.1, 1000, rows)
    assert timer.totals().prefill_seconds == pytest.approx(30)
