"""The notice of a model that got worse names the likely cause and the best model."""

import math

import pytest
from msgspec.structs import replace

from gvm_stream.allocator.account import TokenAccount
from gvm_stream.broker.evaluation.heldout_rounds import EvalRound
from gvm_stream.broker.history.record import Record
from gvm_stream.broker.history.rows import StepRow
from gvm_stream.broker.history.verdict import RunFinding, verdict_of, verdict_so_far
from gvm_stream.stream.protocol.messages import StepStats
from gvm_stream.stream.report.diagnosis import REWARD_FAILED
from tests.support.report_samples import report

PROMPTS, BATCHES = 100, 10
USUAL = StepStats(
    loss=0.0,
    grad_norm=1.0,
    reward_mean=0.5,
    zero_signal_groups=0,
    groups=8,
    mean_lag=0.0,
    max_lag=0,
    mismatch=0.0,
    effective_sample_size=1.0,
    seconds=1.0,
    padding_share=0.0,
    entropy=0.5,
    lr=3e-4,
)


def harm(record):
    """The notice of the running run, which must be that of its report."""
    assert verdict_so_far(record) == verdict_of(report(record))
    return verdict_so_far(record).harm


def record_of(*solved, failure_rewards=(0.0, 0.0, 0.0), **late):
    """Evaluations that solve so many prompts, with `BATCHES` between them. Those after the second have `late` stats."""
    record = Record()
    for number, count in enumerate(solved):
        result = EvalRound(number * BATCHES, number, PROMPTS, 0, [])
        for prompt in range(PROMPTS):
            success = prompt < count
            result.add(f"heldout-{prompt}", 1.0 if success else failure_rewards[number], success=success)
        stats = replace(USUAL, **late) if number > 1 else USUAL
        record.steps += [StepRow(k, k, True, 0.0, 0, 0, stats) for k in range(len(record.steps), result.step)]
        record.evaluated(result, 1.0, TokenAccount())
    return record


@pytest.mark.parametrize(
    ("keys", "cause"),
    [
        ({"lr_warning": "the learning rate is too high", "cut_share": 0.9}, "the learning rate is too high."),
        ({"failure_rewards": (0.0, 0.0, 0.9)}, "the reward rose meanwhile"),
        ({"cut_share": 0.5}, "more and more responses are truncated"),
        ({"entropy": 0.001}, "the policy's entropy has collapsed; try learner.lr = 0.0001"),
        ({}, "the updates are too large for their noise"),
    ],
)
def test_the_cause_follows_from_the_figures(keys, cause):
    assert f"Likely cause: {cause}" in harm(record_of(50, 70, 20, **keys))


def test_the_best_model_is_a_checkpoint_only_if_that_beats_the_start():
    assert "checkpoints/best in the run directory, from batch 10, with 0.700" in harm(record_of(50, 70, 20))
    assert "the one that the run began with" in harm(record_of(50, 40, 20))
    assert "the one that the run began with" in harm(record_of(50, 52, 20))  # within its interval
    assert [verdict_so_far(record_of(50, best, 20)).first_is_best for best in (70, 52)] == [False, True]


def test_a_recovery_or_another_reward_ends_the_notice():
    assert harm(record_of(50, 20))
    assert not harm(record_of(50, 20, 50))
    (record := record_of(50, 20)).forget_rewards()
    assert not harm(record)


def test_a_fall_is_not_put_down_to_a_policy_that_has_not_moved_or_whose_reward_is_suspected():
    still, silent = record_of(50, 20), record_of(50, 0)
    still.steps = [replace(row, stats=replace(row.stats, lr=1e-9)) for row in still.steps]
    silent.diagnosis_kind = "reward_failed"
    for record, doubt in ((still, "The policy has hardly moved"), (silent, "The reward may have stopped working")):
        assert harm(record).startswith(f"{RunFinding.UNKNOWN.value}: held-out accuracy fell from 0.500")
        assert doubt in harm(record)
        assert "learner.lr" not in harm(record)


@pytest.mark.parametrize("solved", [20, 80])
def test_the_report_neither_praises_nor_blames_a_policy_that_has_not_moved(solved):
    record = record_of(50, solved)
    assert verdict_of(report(record)).finding in (RunFinding.IMPROVED, RunFinding.WORSE)
    record.steps = [replace(row, stats=replace(row.stats, lr=1e-9)) for row in record.steps]
    assert verdict_of(report(record)).finding is RunFinding.UNKNOWN


def test_a_report_without_the_kind_of_its_diagnosis_keeps_its_doubt_about_the_reward():
    older = report(record_of(50, 0)) | {"diagnosis": f"something else; {REWARD_FAILED}"}
    assert verdict_of(older).finding is RunFinding.WORSE
    del older["diagnosis_kind"]
    assert verdict_of(older).finding is RunFinding.UNKNOWN


def test_a_figure_that_was_not_finite_does_not_hide_the_cause():
    assert "the learning rate is too high" in harm(
        record_of(50, 70, 20, loss=math.nan, lr_warning="the learning rate is too high")
    )
