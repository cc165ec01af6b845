"""Judges a response with the verifiers that its row or the configuration names, and combines their verdicts.

A response that gives no answer is wrong. If the gold answer cannot be read or a verifier fails, the response is
unscorable, because this says nothing about it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import chain

from msgspec.structs import replace

from gvm_stream.config import OverlongSection, VerifierSection
from gvm_stream.config.rules.rewards import verifier_problem
from gvm_stream.config.verifier import ANSWER_KINDS, MODEL_KINDS, used_kinds
from gvm_stream.verify.choice import choice
from gvm_stream.verify.code import verify_code
from gvm_stream.verify.gold_answers import alternatives, says_nothing
from gvm_stream.verify.gym import reasoning_gym
from gvm_stream.verify.json_answer import json_answer
from gvm_stream.verify.math import verify_math
from gvm_stream.verify.numeric import gsm8k, numeric
from gvm_stream.verify.python_and_http import function_verdicts, http_service, own_verdict, python
from gvm_stream.verify.reward.success import rescored, with_success
from gvm_stream.verify.reward.sums import weighted_sum
from gvm_stream.verify.text_match import (
    NO_MARKER,
    UnreadableGold,
    answer_text,
    exact,
    regex,
    response_format,
    unreadable,
)
from gvm_stream.verify.verdict import Verdict, VerdictScored, VerdictUnscorable, VerifyItem, failed, given_verdicts

CUT_OFF = VerdictScored(0.0, rule="truncated at max_tokens")


def judge(settings: VerifierSection, item: VerifyItem) -> Verdict:
    """Return the verdict of the verifier that the item names, or else the weighted sum of the verifiers in `weights`,
    or else the verdict of the verifier `kind`. Of several gold answers, the one with the highest reward counts.

    This may take forever or run out of memory, so call it in a process that can be killed.
    """
    mode = settings.overlong.mode
    if item.truncated and mode == "wrong":
        return _cut_off(settings, item)
    verdict = _by_best_gold(settings, item)
    if mode != "penalty" or not isinstance(verdict, VerdictScored):
        return verdict
    verdict = _penalised(verdict, overlong_penalty(settings.overlong, item))
    if item.truncated:
        return rescored(verdict, min(verdict.reward, _cut_off(settings, item).reward), success=False)
    return verdict


def _kinds(settings: VerifierSection, item: VerifyItem) -> Sequence[str]:
    return (item.kind,) if item.kind else used_kinds(settings)


def _by_best_gold(settings: VerifierSection, item: VerifyItem) -> Verdict:
    golds = alternatives(_kinds(settings, item), item.answer)
    return _best([_judge(settings, replace(item, answer=gold)) for gold in golds])


def _judge(settings: VerifierSection, item: VerifyItem) -> Verdict:
    if item.kind in ANSWER_KINDS:  # the keys about success describe another reward
        return judge_by(item.kind, settings, item)
    if item.kind or not settings.weights:
        return with_success(settings, judge_by(_kinds(settings, item)[0], settings, item))
    verifiers = ((kind, weight, judge_by(kind, settings, item)) for kind, weight in settings.weights.items())
    functions = function_verdicts(settings, item) if settings.functions else ()
    return with_success(settings, weighted_sum(chain(verifiers, functions)))


def _cut_off(settings: VerifierSection, item: VerifyItem) -> VerdictScored:
    """Return a failure with the lowest reward. That of a function or a service is not known, so they are asked about
    the response and about an empty one. The allocator lowers it further if another of its group has less."""
    lowest = 0.0 if item.kind else sum((min(weight, 0.0) for weight in settings.weights.values()), 0.0)
    if not {*ANSWER_KINDS, "format"}.issuperset(_kinds(settings, item)):
        verdicts = [_by_best_gold(settings, one) for one in (item, replace(item, response="", messages=""))]
        scored = [verdict for verdict in verdicts if isinstance(verdict, VerdictScored)]
        rewards = [verdict.reward for verdict in scored]
        lowest = min([lowest, *rewards] if all(verdict.accepted for verdict in scored) else rewards)
    return rescored(CUT_OFF, lowest, success=False)


def _best(verdicts: Sequence[Verdict]) -> Verdict:
    """Return the verdict with the highest reward. If it is no success and another gold answer could not be used, the
    response is unscorable, because it may be right."""
    scored = [verdict for verdict in verdicts if isinstance(verdict, VerdictScored)]
    best = max(scored, key=lambda verdict: (verdict.accepted, verdict.reward), default=None)
    if best and (best.accepted or len(scored) == len(verdicts)):
        return best
    return next(verdict for verdict in verdicts if isinstance(verdict, VerdictUnscorable))


def judge_by(kind: str, settings: VerifierSection, item: VerifyItem) -> Verdict:
    if item.given and (given := given_verdicts(item).get(kind)):
        return given
    verify = own_verdict if ":" in kind and kind == settings.kind else VERIFIERS.get(kind)  # no row names code
    if verify is None:
        return VerdictUnscorable(f"there is no verifier {kind!r}")
    if problem := verifier_problem(settings, (kind,)):
        return VerdictUnscorable(problem)
    if kind in ANSWER_KINDS and (problem := says_nothing(kind, item.answer)):
        return unreadable(problem)
    try:
        return verify(settings, item)
    except UnreadableGold as error:
        return unreadable(error)
    except Exception as error:  # computer algebra and users' code may raise anything; no response is wrong for it
        return failed(kind, error)


def overlong_penalty(overlong: OverlongSection, item: VerifyItem) -> float:
    """Return the penalty for the length of a response. It is 0 up to max_tokens - buffer_tokens and then grows linearly
    to `penalty` at the cap. This is the soft overlong punishment of DAPO, arXiv 2503.14476, equation 13."""
    if item.truncated:
        return overlong.penalty
    if not item.max_tokens:
        return 0.0
    over = item.tokens - (item.max_tokens - overlong.buffer_tokens)
    return overlong.penalty * min(max(over / overlong.buffer_tokens, 0.0), 1.0)


def _penalised(verdict: VerdictScored, penalty: float) -> VerdictScored:
    if not penalty:
        return verdict
    rule = f"{verdict.rule}; overlong: - {penalty:g}"
    return rescored(replace(verdict, rule=rule), verdict.reward - penalty, success=verdict.accepted)


def _math(settings: VerifierSection, item: VerifyItem) -> Verdict:
    return verify_math(item.answer, item.response, settings.math, settings.answer_marker)


def _code(settings: VerifierSection, item: VerifyItem) -> Verdict:
    program = answer_text(item.response, settings.answer_marker)
    return NO_MARKER if program is None else verify_code(item.answer, program, settings.code)


def _agent(settings: VerifierSection, item: VerifyItem) -> Verdict:
    return item.agent_verdict or VerdictUnscorable('the verifier "agent" needs a rollout of environment.agent')


VERIFIERS: Mapping[str, Callable[[VerifierSection, VerifyItem], Verdict]] = {
    "exact": exact,
    "numeric": numeric,
    "math": _math,
    "gsm8k": gsm8k,
    "choice": choice,
    "regex": regex,
    "json": json_answer,
    "code": _code,
    "reasoning_gym": reasoning_gym,
    "python": python,
    "http": http_service,
    "format": response_format,
    "agent": _agent,
    **dict.fromkeys(
        sorted(MODEL_KINDS), lambda *_: VerdictUnscorable("judges and reward models are asked by a VerifierPool")
    ),
}
