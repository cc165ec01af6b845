"""The keys of the [verifier] section, and the check that each verifier has the settings that it needs."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Annotated, Literal, get_args

import msgspec
from msgspec import Meta

from gvm_stream.config.code import CodeSection as CodeSection

VerifierKind = Literal[
    "exact", "numeric", "math", "gsm8k", "choice", "regex", "json", "code", "reasoning_gym", "python", "http", "format"
]


class NumericSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    tolerance: Annotated[float, Meta(ge=0, description="Largest relative error of a right answer.")] = 1e-6
    significant_digits: Annotated[
        int,
        Meta(
            ge=0,
            description="An answer is also right if it equals the gold answer after rounding to this number of "
            "significant digits. 0 means off.",
        ),
    ] = 0


class MathSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    percent_sign_optional: Annotated[bool, Meta(description="Accept 45 for the gold answer 45 %.")] = True
    unit_optional: Annotated[bool, Meta(description="Ignore a unit in the answer if the gold answer has none.")] = True
    gold_precision: Annotated[
        bool,
        Meta(description="Accept 200/3 for the gold answer 66.7: a decimal gold answer is compared to its last digit."),
    ] = True
    first_box: Annotated[
        bool, Meta(description="If a response has several different boxes, use the first one instead of the last.")
    ] = False
    inside_reasoning: Annotated[
        bool, Meta(description="Accept an answer inside a reasoning section if none follows the section.")
    ] = False


class PatternSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    answer: Annotated[
        str,
        Meta(
            description="`regex`: regular expression whose last match in the response has the answer, in group 1 if "
            "there is one and as the whole match otherwise."
        ),
    ] = ""
    format: Annotated[
        str,
        Meta(
            description="`format`: regular expression that must match the whole response for a reward of 1, whatever "
            "the answer is."
        ),
    ] = ""


class HttpSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    url: Annotated[
        str,
        Meta(
            description="URL of the reward service, which gets a POST request with JSON (prompt id, response, answer)."
        ),
    ] = ""
    timeout_s: Annotated[float, Meta(gt=0, description="Time limit of one request, in seconds.")] = 5.0
    retries: Annotated[
        int, Meta(ge=0, description="Number of further requests after a failed one, with growing pauses between them.")
    ] = 3


class OverlongSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    mode: Annotated[
        Literal["wrong", "score", "penalty"],
        Meta(
            description="What happens to responses that are cut off at the length cap. `wrong`: they get reward 0; "
            "`score`: they are scored like others; `penalty`: responses longer than max_tokens - buffer_tokens get a "
            "penalty that grows linearly and has its full size at the cap (DAPO)."
        ),
    ] = "wrong"
    buffer_tokens: Annotated[
        int, Meta(ge=1, description="`penalty`: number of tokens before the cap at which the penalty begins.")
    ] = 64
    penalty: Annotated[float, Meta(ge=0, description="`penalty`: full size of the penalty.")] = 1.0


class VerifierSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    kind: Annotated[VerifierKind, Meta(description="Verifier of rows that do not name one of their own.")] = "exact"
    weights: Annotated[
        dict[VerifierKind, float],
        Meta(
            description="Weights of several verifiers: the reward is the weighted sum of theirs. Empty: `kind` alone, "
            "with weight 1."
        ),
    ] = {}
    answer_marker: Annotated[
        str,
        Meta(
            description="Text after whose last occurrence in a response the answer stands. Empty: the whole response "
            "is the answer."
        ),
    ] = ""
    function: Annotated[
        str,
        Meta(
            description="`python`: function as module:function, which returns a reward. Its parameters may be named "
            "`prompt`, `response` (or `completion`), `answer` and like columns of the data; two parameters with other "
            "names get the gold answer and the response."
        ),
    ] = ""
    numeric: NumericSection = NumericSection()
    math: MathSection = MathSection()
    patterns: PatternSection = PatternSection()
    code: CodeSection = CodeSection()
    http: HttpSection = HttpSection()
    overlong: OverlongSection = OverlongSection()
    bad_golds: Annotated[
        Literal["drop", "error"],
        Meta(
            description="What to do with rows whose gold answer the verifier cannot read: leave them out and report "
            "them, or stop with an error."
        ),
    ] = "drop"
    flaky_share: Annotated[
        float,
        Meta(gt=0, le=1, description="Share of unscorable rollouts from which on a prompt is reported as flaky."),
    ] = 0.5
    quarantine_flaky: Annotated[bool, Meta(description="Do not sample flaky prompts again.")] = False
    workers: Annotated[int, Meta(ge=1, description="Number of verifier processes per producer.")] = 1
    timeout_s: Annotated[
        float,
        Meta(
            gt=0,
            description="Time limit of a verdict, in seconds. A response whose verdict takes longer is unscorable.",
        ),
    ] = 10.0
    memory_mib: Annotated[
        int, Meta(ge=64, description="Largest memory that a verifier process may allocate, in MiB.")
    ] = 4096
    recycle_after: Annotated[
        int, Meta(ge=1, description="Number of verdicts after which a verifier process is replaced.")
    ] = 100_000


VERIFIER_KINDS: tuple[VerifierKind, ...] = get_args(VerifierKind)

_FUNCTION = re.compile(r"[^\W\d]\w*(\.[^\W\d]\w*)*:[^\W\d]\w*(\.[^\W\d]\w*)*")


def used_kinds(verifier: VerifierSection) -> tuple[VerifierKind, ...]:
    """Return the verifiers of rows that do not name a verifier of their own."""
    return tuple(verifier.weights) or (verifier.kind,)


def verifier_problem(verifier: VerifierSection, kinds: Iterable[str]) -> str:
    """Return a sentence about the first missing or wrong setting that one of `kinds` needs, or an empty string if all
    are right."""
    for kind in kinds:
        if kind in ("regex", "format"):
            key = "answer" if kind == "regex" else "format"
            if problem := _pattern_problem(f"verifier.patterns.{key}", getattr(verifier.patterns, key), kind):
                return problem
        elif kind == "python" and not _FUNCTION.fullmatch(verifier.function):
            return f'verifier.function = "{verifier.function}" must be module:function for the verifier "python"'
        elif kind == "http" and not re.match(r"https?://[^/\s]", verifier.http.url):
            return (
                f'verifier.http.url = "{verifier.http.url}" must be http://... or https://... for the verifier "http"'
            )
    return ""


def _pattern_problem(key: str, pattern: str, kind: str) -> str:
    if not pattern:
        return f'{key} is empty; the verifier "{kind}" needs a regular expression there'
    try:
        re.compile(pattern)
    except (re.error, OverflowError, RecursionError) as error:
        return f'{key} = "{pattern}" is not a regular expression: {error}'
    return ""
