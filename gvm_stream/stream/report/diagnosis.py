"""Diagnosis of a run: of its set-up, if a fault was there from the start, or else of its training."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from operator import attrgetter
from statistics import fmean

from gvm_stream.common.reward_signal import RewardScale
from gvm_stream.stream.protocol.messages import StepStats
from gvm_stream.stream.report.schema import DiagnosisKind

SEVERAL = 3
"""Number of batches in a row that must have the fault."""
TRUNCATED_SHARE = 0.9
"""Share of truncated responses from which nearly all count as truncated."""
MIN_RESPONSES = 32
"""Minimum number of responses for an evaluation to show a fault."""
COLLAPSED_RATE = 0.1
"""Share of its earlier value below which a success rate has collapsed."""
SIGNIFICANT = 3.0
"""Number of standard errors by which two rates must differ, since a batch may have a single prompt."""
GRADED_FALL = 0.5
"""Share of its earlier value below which a reward must fall, too, where success is only guessed from it."""
COMPARED = 5
"""Number of batches that show how responses were."""
CHANGED = {"entropy": 3.0, "response_tokens": 1.5}
"""Factors from which a figure shows another policy. Selection alone can halve the entropy, by its choice of prompts."""
STILL_RATES, STILL_KL = 1e-6, 1e-6
"""Sum of the learning rates of all batches, and KL of one update in nats per token, that leave a policy as it is."""
NONE_ACCEPTED = (
    "no response is accepted: correct your reward or verifier.kind if `gvm-stream rollouts` shows right answers, or "
    "else take easier prompts (data.train)"
)
ALL_ACCEPTED = (
    "every response is accepted: correct your reward or verifier.kind if `gvm-stream rollouts` shows wrong answers, "
    "or else take harder prompts (data.train)"
)
CONSTANT_REWARD = (
    "every response gets the same reward, so none can be preferred: see with `gvm-stream rollouts` whether they "
    "deserve it, and check what the reward reads from a response"
)
COPIES = (
    "responses to one prompt are exact copies of each other, so several engines draw the same random numbers: give "
    "every producer a --name of its own, and every vLLM server on a CPU a --seed"
)
DIVERGED = (
    "training has diverged: the model solved prompts earlier in this run and now solves hardly any; lower the learning "
    "rate (learner.lr, or learner.muon_lr), and begin again from the first model, or from checkpoints/best if that is "
    "better"
)
REWARD_FAILED = (
    "the reward may have stopped working: the model solved prompts earlier in this run and now solves hardly any, "
    "although its responses have about the same entropy and length; see with `gvm-stream rollouts` whether right "
    "answers get their reward, and check any service or schedule that the reward depends on"
)


def diagnosis(batches: Sequence[StepStats], overlong: str = "wrong", *, guessed: bool = False) -> DiagnosisKind | None:
    """Return what is likely wrong, if anything. `batches` are all of the run so far, and `overlong` is
    `verifier.overlong.mode`: where truncated responses are scored, and some are accepted, they are no fault. `guessed`
    says that the reward defines no success."""
    last = batches[-SEVERAL:]
    if len(last) < SEVERAL or not all(stats.groups and stats.response_tokens for stats in last):
        return None
    if all(stats.copies for stats in last):
        return "copies"
    unsolved = all(stats.unsolved_groups == stats.groups for stats in last)
    truncated = (overlong != "score" or unsolved) and all(stats.cut_share >= TRUNCATED_SHARE for stats in last)
    fallen = has_fallen(batches, guessed=guessed)
    grown = truncated and batches[0].cut_share < TRUNCATED_SHARE
    if (fallen and _moved_with_the_fall(batches)) or (grown and (fallen or last[-1].lr_warning)):
        return "diverged_truncated" if truncated else "diverged"
    if fallen:
        return "reward_failed"
    if truncated:
        return "truncated"
    if not all(stats.reward_mean in (0, 1) or stats.zero_signal_groups == stats.groups for stats in last):
        return None
    if guessed and _is_constant([stats.reward_mean for stats in batches]):
        return "constant_reward"
    solved, groups = _solved(batches)
    if not solved:
        return "none_accepted"
    alike = all(stats.reward_mean == 1 or stats.zero_signal_groups == stats.groups for stats in batches)
    return "all_accepted" if solved == groups and alike else None


def in_words(kind: DiagnosisKind | None, max_tokens: int, overlong: str = "wrong") -> str:
    """Return a diagnosis and the key to change, as a sentence without its full stop; empty if there is none."""
    more_tokens = f"raise sampling.max_tokens = {max_tokens} to a larger value"
    sentences: dict[DiagnosisKind, str] = {
        "copies": COPIES,
        "diverged": DIVERGED,
        "diverged_truncated": (
            f"{DIVERGED}; its responses are now truncated, so if `gvm-stream rollouts` shows sound text, {more_tokens} "
            "instead"
        ),
        "reward_failed": REWARD_FAILED,
        "truncated": (
            f"nearly all responses are truncated: {more_tokens}, or correct data.format if the model does not end its "
            f"answers{lost_rewards(overlong)}; a model that thinks first needs thousands of tokens, or "
            "data.chat_template_kwargs.enable_thinking = false"
        ),
        "constant_reward": CONSTANT_REWARD,
        "none_accepted": NONE_ACCEPTED,
        "all_accepted": ALL_ACCEPTED,
    }
    return sentences[kind] if kind else ""


def has_diverged(batches: Sequence[StepStats]) -> bool:
    """Return whether successes have collapsed, and the policy has moved at the same time."""
    return has_fallen(batches) and _moved_with_the_fall(batches)


def has_fallen(batches: Sequence[StepStats], *, guessed: bool = False) -> bool:
    """Return whether the share of groups with a success has collapsed, from the earlier batches to the last ones,
    and the reward has fallen with it. Under a penalty for wrong answers, a model may rightly stop trying."""
    if len(batches) <= SEVERAL or _rate(batches[-SEVERAL:]) > COLLAPSED_RATE:
        return False
    worked = [number for number, stats in enumerate(batches[:-SEVERAL], 1) if _rate([stats]) > COLLAPSED_RATE]
    ends = {*worked[:1], *worked[-1:]}
    fallen = [end for end in ends if _reward(batches[-SEVERAL:]) <= fallen_reward(_reward(batches[:end]), guessed)]
    return any(has_collapsed(*_solved(batches[:end]), *_solved(batches[end:])) for end in fallen)


def fallen_reward(before: float, guessed: bool) -> float:
    """Return the highest mean reward that confirms a collapse of the successes. A graded reward that slips just below
    the `guessed` threshold of success does not."""
    return min(before, GRADED_FALL * before) if guessed else before


def is_still(batches: Iterable[StepStats]) -> bool:
    """Return whether the updates of these batches are known to be too small to change a score."""
    rates, count = 0.0, 0
    for stats in batches:
        rates, count = rates + stats.lr, count + 1
        is_known = stats.lr or not stats.grad_norm  # old records lack the rate
        if not (is_known and rates < STILL_RATES and (stats.update_kl or 0.0) < STILL_KL):
            return False
    return count > 0


def has_moved(before: Sequence[StepStats], after: Sequence[StepStats]) -> bool:
    """Return whether later batches show another policy: their responses have clearly another entropy or length, or
    their learning rate is warned of."""
    if not (before and after):
        return False
    return any(stats.lr_warning for stats in after) or any(
        _differ([*map(attrgetter(name), before)], fmean(map(attrgetter(name), after)), factor)
        for name, factor in CHANGED.items()
    )


def _differ(before: Sequence[float], after: float, factor: float) -> bool:
    """Small batches differ by their prompts, so the later mean must also lie beyond all earlier batches."""
    mean = fmean(before)
    return not min(mean / factor, *before) <= after <= max(mean * factor, *before)


def _moved_with_the_fall(batches: Sequence[StepStats]) -> bool:
    """Compare the last batches that were as good as usual with the first ones of the collapse. Whatever the policy
    has learned before, or has made of wrong rewards afterwards, says nothing about the cause."""
    rates = [_rate([stats]) for stats in batches]
    worked = [number for number, rate in enumerate(rates[:-SEVERAL]) if rate > COLLAPSED_RATE]
    usual = min(fmean(rates[number] for number in worked), max(rates[number] for number in worked))
    before = [batches[number] for number in worked if rates[number] >= usual][-COMPARED:]
    return not is_still(batches) and has_moved(before, batches[worked[-1] + 1 :][:COMPARED])


def has_collapsed(before: float, trials_before: int, after: float, trials_after: int) -> bool:
    """Return whether a number of successes has fallen to a small share, by more than chance (two-proportion z-test)."""
    if not (trials_before and trials_after):
        return False
    first, last = before / trials_before, after / trials_after
    pooled = (before + after) / (trials_before + trials_after)
    error = math.sqrt(pooled * (1 - pooled) * (1 / trials_before + 1 / trials_after))
    return last < COLLAPSED_RATE * first and first - last > SIGNIFICANT * error and min(before, trials_after) >= SEVERAL


def evaluation_diagnosis(
    rewards: Sequence[float], accuracy: float, truncated: int, overlong: str = "wrong", *, guessed: bool = False
) -> DiagnosisKind | None:
    """Return what is likely wrong with the set-up, from the responses of the evaluation before training."""
    if len(rewards) < MIN_RESPONSES:
        return None
    if (overlong != "score" or not accuracy) and truncated >= TRUNCATED_SHARE * len(rewards):
        return "truncated"
    if RewardScale().differ(rewards):  # there is something to learn from
        return None
    if guessed and _is_constant(rewards):
        return "constant_reward"
    if accuracy == 0:
        return "none_accepted"
    return "all_accepted" if accuracy == 1 else None


def lost_rewards(overlong: str) -> str:
    """Return the end of a sentence about truncated responses that says how they keep their rewards, if they do not."""
    advice = '; they get the lowest reward, unless verifier.overlong.mode = "score" has them judged like the others'
    return "" if overlong == "score" else advice


def _is_constant(rewards: Sequence[float]) -> bool:
    """Rewards of 0 and of 1 mean wrong and right, which says more."""
    return rewards[0] not in (0, 1) and not RewardScale().differ(rewards)


def _solved(batches: Sequence[StepStats]) -> tuple[int, int]:
    """Return the number of groups with a success, and that of all groups."""
    groups = sum(stats.groups for stats in batches)
    return groups - sum(stats.unsolved_groups for stats in batches), groups


def _rate(batches: Sequence[StepStats]) -> float:
    solved, groups = _solved(batches)
    return solved / max(groups, 1)


def _reward(batches: Sequence[StepStats]) -> float:
    return sum(stats.reward_mean * stats.groups for stats in batches) / max(_solved(batches)[1], 1)
