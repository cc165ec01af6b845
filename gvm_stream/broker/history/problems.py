"""Looks for problems in the history of a run, with the tests of `gvm_stream.stream.report.diagnosis`. The record keeps
the newest."""

from __future__ import annotations

from gvm_stream.broker.evaluation.heldout_rounds import EvalRound
from gvm_stream.broker.history.record import Record
from gvm_stream.common.error_kinds import most_frequent
from gvm_stream.config import Config
from gvm_stream.stream.report.diagnosis import (
    COMPARED,
    MIN_RESPONSES,
    SEVERAL,
    TRUNCATED_SHARE,
    diagnosis,
    evaluation_diagnosis,
    fallen_reward,
    has_collapsed,
    has_moved,
    in_words,
    is_still,
)
from gvm_stream.stream.report.schema import DiagnosisKind
from gvm_stream.verify.verdict import TIMEOUT

MIN_JUDGED = 64
"""Number of responses after which a verifier that has scored hardly any of them is taken for broken."""
HOPELESS_SHARE = 0.9
MIN_TIMEOUTS = 8
COLLAPSES = ("diverged", "diverged_truncated", "reward_failed")
NO_SHARE = (
    "run.target_accuracy = {:g} cannot end this run: success is only guessed, so the mean reward is its score, and "
    "that is above 1; set verifier.success_threshold"
)


def hopeless(record: Record, min_judged: int = MIN_JUDGED) -> str:
    """Return why hardly any response has got a verdict since the allocator was started, as a sentence. Return an
    empty text if that is not so, or if fewer than `min_judged` responses were judged."""
    judged, missing = record.judged - record.before_restart[0], sum(record.without_verdict.values())
    missing -= record.before_restart[1]
    if missing == judged >= MIN_TIMEOUTS and record.without_verdict.keys() == {TIMEOUT.reason}:
        return f"all of the first {judged} responses got no verdict: {TIMEOUT.reason}; raise verifier.timeout_s"
    if judged < min_judged or missing < HOPELESS_SHARE * judged:
        return ""
    reason, _ = most_frequent(record.without_verdict)
    return f"{missing} of the first {judged} responses got no verdict, most of them because of: {reason}"


def reward_problem(record: Record, config: Config) -> str:
    """Return what the user should know about the rewards, as a sentence without its full stop, if anything."""
    target = config.run.target_accuracy
    no_share = target and record.success_guessed and any(round(row.mean_reward, 9) > 1 for row in record.valid)
    return _both(record.rewards.problem(config), NO_SHARE.format(target) if no_share else "")


def diagnose(record: Record, max_tokens: int, of_rewards: str = "", overlong: str = "wrong") -> str:
    """Look for faults that the last batches share. Return what is likely wrong if that is new in this run, and an
    empty text otherwise. `of_rewards` is a problem with the rewards; the others are those of `in_words`."""
    batches, first = record.first_and_last(record.reward_since), record.accuracy_at(0)
    kind = diagnosis(batches, overlong, guessed=record.success_guessed)
    few = sum(one.groups for one in batches) < MIN_RESPONSES
    were_mixed = record.reward_since or (first and 0 < first.accuracy < 1)
    if kind in ("none_accepted", "all_accepted") and few and were_mixed:
        kind = None  # a few small batches may be alike by chance
    if len(batches) >= SEVERAL or of_rewards:  # until then, the first evaluation says more
        record.diagnosis_kind, record.diagnosis = kind, _both(of_rewards, in_words(kind, max_tokens, overlong))
    return _new_diagnosis(record)


def diagnose_evaluation(
    record: Record, result: EvalRound, max_tokens: int, of_rewards: str = "", overlong: str = "wrong"
) -> str:
    """Look for faults in the responses of an evaluation, as `diagnose` does for batches."""
    if not result.complete:
        return ""
    kind: DiagnosisKind | None
    if result.step == 0:
        guessed = record.success_guessed
        kind = evaluation_diagnosis(result.rewards, result.accuracy, result.truncated, overlong, guessed=guessed)
    elif record.rewards.compared_late:
        kind = None
    elif record.diagnosis_kind not in COLLAPSES and _has_collapsed(record, result):
        kind = "diverged" if _has_moved(record, result) else "reward_failed"
    else:
        return _new_diagnosis(record)
    record.diagnosis_kind, record.diagnosis = kind, _both(of_rewards, in_words(kind, max_tokens, overlong))
    return _new_diagnosis(record)


def _has_collapsed(record: Record, result: EvalRound) -> bool:
    """Return whether the successes of the first evaluation have collapsed, and the reward has fallen with them."""
    first, prompts = record.accuracy_at(0), result.num_prompts
    return (
        first is not None
        and result.reward < first.mean_reward - (first.reward_standard_error or 0)
        and result.reward <= fallen_reward(first.mean_reward, record.success_guessed)
        and has_collapsed(first.accuracy * prompts, prompts, result.accuracy * prompts, prompts)
    )


def _has_moved(record: Record, result: EvalRound) -> bool:
    """Return whether a collapsed evaluation shows another policy, and not a reward that has just failed."""
    batches = [row.stats for row in record.steps[: result.step]]
    split = max(1, len(batches) - (SEVERAL - 1))  # more failed batches than these are diagnosed themselves
    warned = any(stats.lr_warning for stats in batches[-1:])
    truncated = result.truncated >= TRUNCATED_SHARE * len(result.rewards)
    changed = has_moved(batches[:split][-COMPARED:], batches[split:])
    return not is_still(batches) and (warned or truncated or changed or any(result.accepted))


def _new_diagnosis(record: Record) -> str:
    if not record.diagnosis or record.diagnosis in record.diagnosed:
        return ""
    record.diagnosed.append(record.diagnosis)
    return record.diagnosis


def _both(first: str, second: str) -> str:
    return "; ".join(filter(None, (first, second)))
