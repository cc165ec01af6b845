"""What is likely wrong with a run whose last batches share a fault, and where it is said."""

import msgspec
import pytest

from gvm_stream.allocator.account import TokenAccount
from gvm_stream.broker.evaluation.heldout_rounds import EvalRound
from gvm_stream.broker.history.problems import diagnose, diagnose_evaluation
from gvm_stream.broker.history.record import Record
from gvm_stream.config import EvalSection
from gvm_stream.stream.protocol.messages import StepDone
from gvm_stream.stream.report import diagnosis as kinds
from gvm_stream.stream.report.diagnosis import DIVERGED, MIN_RESPONSES, REWARD_FAILED, SEVERAL, in_words
from tests.support.plain import plain_settings
from tests.support.report_samples import report, step_row
from tests.support.scripted_peers import config, done, ready
from tests.support.status_samples import STATS

HEALTHY = msgspec.structs.replace(STATS, entropy=0.5, lr=1e-4, response_tokens=40.0, cut_share=0.2, unsolved_groups=9)
CUT = msgspec.structs.replace(HEALTHY, cut_share=0.95)
UNPAID = msgspec.structs.replace(HEALTHY, reward_mean=0.0, unsolved_groups=32)
WRONG = msgspec.structs.replace(UNPAID, entropy=2.0)
RIGHT = msgspec.structs.replace(HEALTHY, reward_mean=1.0, unsolved_groups=0)


def diagnosis(batches, max_tokens, overlong="wrong", *, guessed=False):
    return in_words(kinds.diagnosis(batches, overlong, guessed=guessed), max_tokens, overlong)


def evaluation_diagnosis(rewards, accuracy, truncated, max_tokens, overlong="wrong"):
    return in_words(kinds.evaluation_diagnosis(rewards, accuracy, truncated, overlong), max_tokens, overlong)


@pytest.mark.parametrize(
    ("batches", "words"),
    [
        ([HEALTHY, CUT, CUT, CUT], "raise sampling.max_tokens = 512"),
        ([msgspec.structs.replace(WRONG, cut_share=1.0)] * SEVERAL, "raise sampling.max_tokens = 512"),
        ([WRONG] * SEVERAL, "no response is accepted: correct your reward"),
        (
            [msgspec.structs.replace(WRONG, reward_mean=-1.0, zero_signal_groups=32)] * SEVERAL,
            "no response is accepted",
        ),
        ([RIGHT] * SEVERAL, "every response is accepted: correct your reward"),
        ([msgspec.structs.replace(HEALTHY, copies=2)] * SEVERAL, "give every producer a --name of its own"),
    ],
)
def test_a_fault_of_several_batches_is_named_with_the_key_to_change(batches, words):
    assert words in diagnosis(batches, 512)


@pytest.mark.parametrize(
    "batches",
    [
        [],
        [WRONG] * (SEVERAL - 1),
        [CUT, CUT, HEALTHY],
        [RIGHT, WRONG, RIGHT],
        [msgspec.structs.replace(HEALTHY, reward_mean=0.3, unsolved_groups=32)] * SEVERAL,  # rewards in between
        [msgspec.structs.replace(WRONG, response_tokens=0.0)] * SEVERAL,  # a learner that does not measure it
    ],
)
def test_nothing_is_reported_of_other_batches(batches):
    assert diagnosis(batches, 512) == ""


def test_responses_that_are_scored_at_the_cap_are_a_fault_only_if_none_is_accepted():
    n, unsolved = MIN_RESPONSES, msgspec.structs.replace(WRONG, cut_share=1.0)
    assert diagnosis([CUT] * SEVERAL, 3, "score") == ""
    assert evaluation_diagnosis([0.0, 1.0] * n, 0.5, 2 * n, 3, "score") == ""
    assert "truncated" in diagnosis([unsolved] * SEVERAL, 3, "score")
    assert "truncated" in evaluation_diagnosis([0.0] * n, 0.0, n, 3, "score")


@pytest.mark.parametrize("mode", ["wrong", "penalty", "score"])
def test_the_key_that_keeps_the_rewards_of_truncated_responses_is_named_where_they_are_lost(mode):
    batches = [msgspec.structs.replace(WRONG, cut_share=1.0)] * SEVERAL
    for advice in (diagnosis(batches, 3, mode), evaluation_diagnosis([0.0] * 64, 0.0, 64, 3, mode)):
        assert ('verifier.overlong.mode = "score"' in advice) == (mode != "score")


@pytest.mark.parametrize("broken", [SEVERAL, 200])
@pytest.mark.parametrize("healthy", [1, 50])
@pytest.mark.parametrize("cut_share", [0.0, 1.0])
def test_a_model_that_breaks_down_is_told_from_a_wrong_set_up(healthy, broken, cut_share):
    advice = diagnosis([HEALTHY] * healthy + [msgspec.structs.replace(WRONG, cut_share=cut_share)] * broken, 512)
    assert advice.startswith(DIVERGED)
    assert "data.format" not in advice


@pytest.mark.parametrize("after", [SEVERAL, 50])
def test_a_reward_that_falls_silent_is_no_divergence_whatever_the_policy_does_before_and_afterwards(after):
    def entropies(stats, *values):
        return [msgspec.structs.replace(stats, entropy=value) for value in values]

    learning = entropies(HEALTHY, *(0.5 + 0.9**batch for batch in range(40)))
    drifting = entropies(UNPAID, *(0.5 * 0.95**batch for batch in range(after)))
    assert diagnosis(learning + drifting, 512) == REWARD_FAILED
    # Selection draws other prompts after the outage. These are the entropies of a run that made no further update.
    unchanged = entropies(UNPAID, 0.078, 0.058, 0.083, 0.040, 0.024, 0.056, 0.087)[:after]
    assert diagnosis(entropies(HEALTHY, 0.11, 0.12, 0.09, 0.1) + unchanged, 512) == REWARD_FAILED
    assert diagnosis(entropies(HEALTHY, 0.2, 0.9, 0.3) + entropies(UNPAID, 0.8, 0.9, 0.7), 512) == REWARD_FAILED


@pytest.mark.parametrize("sign", [{"entropy": 0.1}, {"response_tokens": 4.0}, {"lr_warning": "too high"}])
@pytest.mark.parametrize(("lr", "said"), [(1e-4, DIVERGED), (1e-9, REWARD_FAILED)])
def test_divergence_needs_updates_that_can_move_the_policy_and_a_sign_that_they_have(sign, lr, said):
    batches = [HEALTHY] * 5 + [msgspec.structs.replace(UNPAID, **sign)] * SEVERAL
    assert diagnosis([msgspec.structs.replace(stats, lr=lr) for stats in batches], 512) == said


@pytest.mark.parametrize(("reward", "said"), [(0.45, ""), (0.1, DIVERGED)])
def test_a_graded_reward_that_slips_below_the_guessed_threshold_has_not_collapsed(reward, said):
    before, after = (
        msgspec.structs.replace(HEALTHY, reward_mean=0.55),
        msgspec.structs.replace(WRONG, reward_mean=reward),
    )
    assert diagnosis([before] * 5 + [after] * 5, 512, guessed=True) == said


def test_a_model_that_has_learned_its_prompts_is_no_fault():
    assert diagnosis([HEALTHY] + [RIGHT] * 10, 512) == ""


def test_a_few_unsolved_batches_of_one_prompt_are_chance():
    solved, unsolved = (
        msgspec.structs.replace(one, groups=1, unsolved_groups=n) for n, one in enumerate((RIGHT, WRONG))
    )
    assert diagnosis([solved, unsolved] * 20 + [unsolved] * 5, 512) == ""
    assert diagnosis([solved, unsolved] * 20 + [unsolved] * 30, 512) == DIVERGED


def test_it_is_new_once_and_goes_with_the_fault():
    record, new = Record(), []
    for stats in [CUT] * 5 + [HEALTHY] + [CUT] * 5:
        record.steps.append(msgspec.structs.replace(step_row(0), stats=stats))
        new.append(bool(diagnose(record, 512)))
    assert [i for i, said in enumerate(new) if said] == [SEVERAL - 1]
    assert record.diagnosis
    record.steps.append(msgspec.structs.replace(step_row(0), stats=HEALTHY))
    assert not diagnose(record, 512)
    assert record.diagnosis == report(record)["diagnosis"] == ""


def test_log_status_and_report_of_a_run_say_it(monkeypatch, caplog):
    def all_wrong(batch, version) -> StepDone:
        return msgspec.structs.replace(done(batch, version), stats=WRONG)

    monkeypatch.setattr("tests.support.scripted_peers.done", all_wrong)
    stage, _, _ = ready(config(steps=5), p=4)
    stage.play()
    assert [r.message for r in caplog.records if "no response is accepted" in r.message] == [
        f"likely wrong: {stage.broker.status(stage.now).diagnosis}"
    ]
    assert stage.report()["diagnosis"] == stage.broker.status(stage.now).diagnosis != ""
    assert stage.report()["diagnosis_kind"] == "none_accepted"


def evaluation(reward, *, cut=0, n=MIN_RESPONSES, step=0) -> EvalRound:
    return EvalRound(step, 0, n, 0, [], rewards=[reward] * n, truncated=cut)


@pytest.mark.parametrize(
    ("result", "words"),
    [
        (evaluation(0.0, cut=MIN_RESPONSES), "raise sampling.max_tokens = 80"),
        (evaluation(0.0), "no response is accepted"),
        (evaluation(1.0), "every response is accepted"),
    ],
)
def test_the_first_evaluation_shows_a_fault_before_any_training(result, words):
    record = Record()
    assert words in diagnose_evaluation(record, result, 80)
    record.steps.append(step_row(0))
    assert not diagnose(record, 80)
    assert words in record.diagnosis  # until there are several batches to judge by
    record.steps += [step_row(1), step_row(2)]
    assert not diagnose(record, 80)
    assert record.diagnosis == ""


def test_few_or_mixed_responses_and_later_evaluations_show_none():
    assert evaluation_diagnosis([0.0] * (MIN_RESPONSES - 1), 0.0, 0, 80) == ""
    for rewards in ([0.0, 1.0], [0.6, 0.9]):
        assert evaluation_diagnosis(rewards * MIN_RESPONSES, sum(r >= 0.5 for r in rewards) / 2, 0, 80) == ""
    assert not diagnose_evaluation(Record(), evaluation(0.0, step=10), 80)


@pytest.mark.parametrize(("last", "said"), [(WRONG, DIVERGED), (HEALTHY, REWARD_FAILED)])
def test_a_collapse_of_the_held_out_accuracy_is_a_divergence_if_the_policy_has_moved(last, said):
    record = Record(steps=[msgspec.structs.replace(step_row(0), stats=stats) for stats in (HEALTHY, last)])
    record.evaluated(EvalRound(0, 0, 64, 0, [], rewards=[0.0, 1.0] * 32), 1.0, TokenAccount())
    assert not diagnose_evaluation(record, EvalRound(2, 2, 64, 0, [], rewards=[0.0, 0.0, 0.0, 1.0] * 16), 80)
    assert diagnose_evaluation(record, evaluation(0.0, n=64, step=2), 80) == said


def test_the_log_and_the_status_of_a_run_name_a_fault_of_the_first_evaluation(caplog):
    one_easy_prompt = plain_settings(EvalSection, prompts=1, samples=MIN_RESPONSES)
    stage, _, _ = ready(msgspec.structs.replace(config(steps=5), eval=one_easy_prompt), p=4)
    stage.play()
    assert any("likely wrong: every response is accepted" in record.message for record in caplog.records)


@pytest.mark.parametrize(("reward_at_first", "diverged"), [(0.4, True), (-0.4, False)])
def test_a_model_that_stops_guessing_has_diverged_only_if_its_reward_has_fallen(reward_at_first, diverged):
    batches = [msgspec.structs.replace(HEALTHY, reward_mean=reward_at_first)] * SEVERAL + [WRONG] * SEVERAL
    assert (diagnosis(batches, 512) == DIVERGED) == diverged
