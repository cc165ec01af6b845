"""The keys of the [verifier] section, and the parts of the reward that they name."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import PurePath
from typing import Annotated, Any, Literal, get_args

import msgspec
from msgspec import Meta

from gvm_stream.config.code import CodeSection as CodeSection
from gvm_stream.config.credentials import key_in
from gvm_stream.config.judges import JudgeSection, RewardModelSection

VerifierKind = Literal[
    "exact", "numeric", "math", "gsm8k", "choice", "regex", "json", "code", "reasoning_gym", "python", "http", "format",
    "agent", "judge", "reward_model",
]  # fmt: skip


class NumericSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    tolerance: Annotated[float, Meta(ge=0)] = 1e-6
    """Largest relative error of a right answer. A gold answer that is an integer without an exponent must be met
    exactly, unless this is above its default."""
    significant_digits: Annotated[int, Meta(ge=0)] = 0
    """An answer is also right if it equals the gold answer after rounding to this number of significant digits. 0 means
    off."""


class MathSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    percent_sign_optional: bool = True
    """Accept 45 for the gold answer 45 %."""
    unit_optional: bool = True
    """Ignore a unit in the answer if the gold answer has none."""
    gold_precision: bool = True
    """Accept 200/3 for the gold answer 66.7: a decimal gold answer is compared to its last digit."""
    first_box: bool = False
    """If a response has several different boxes, use the first one instead of the last."""
    inside_reasoning: bool = False
    """Accept an answer inside a reasoning section if none follows the section."""


class PatternSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    answer: str = ""
    """`regex`: regular expression whose last match in the response has the answer, in group 1 if there is one and as
    the whole match otherwise."""
    format: str = ""
    """`format`: regular expression that must match the whole response for a reward of 1, whatever the answer is."""


class HttpSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    url: str = ""
    """URL of the reward service, which gets a POST request with JSON (prompt id, response, answer)."""
    api_key_env: str = ""
    """Environment variable with a token, which is sent as `Authorization: Bearer`."""
    timeout_s: Annotated[float, Meta(gt=0)] = 5.0
    """Time limit of one request, in seconds."""
    retries: Annotated[int, Meta(ge=0)] = 3
    """Number of further requests after a failed one, with growing pauses between them."""


class OverlongSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    mode: Literal["wrong", "score", "penalty"] = "wrong"
    """What happens to responses that are truncated at max_tokens. `wrong`: they rank last; `score`: they are scored
    like others; `penalty`: responses longer than max_tokens - buffer_tokens get a penalty that grows linearly and has
    its full size at max_tokens (DAPO)."""
    buffer_tokens: Annotated[int, Meta(ge=1)] = 64
    """`penalty`: number of tokens before max_tokens at which the penalty begins."""
    penalty: Annotated[float, Meta(ge=0)] = 1.0
    """`penalty`: full size of the penalty."""


class VerifierSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    kind: Annotated[str, Meta(pattern=f"^({'|'.join(get_args(VerifierKind))}|.+:.+)$")] = "exact"
    """Verifier of rows that do not name one, or a class of your own as module:Class."""
    weights: dict[VerifierKind, float] = {}
    """Weights of several verifiers: the reward is the weighted sum of theirs. Empty: `kind` alone, with weight 1."""
    answer_marker: str = ""
    """Text after whose last occurrence in a response the answer stands. Empty: the whole response is the answer."""
    function: str = ""
    """`python`: function that returns a reward, as module:function or path/file.py:function. Its parameters may be
    named `prompt`, `response`, `answer` and like columns of the data, or as in TRL or verl."""
    functions: dict[str, float] = {}
    """Several such functions with their weights. They add to `weights`, in place of `kind`."""
    function_kwargs: dict[str, Any] = {}
    """Further keyword arguments, for those of the functions that take them."""
    success: str = ""
    """Part of the reward that decides success: a verifier of `weights`, a function's name, a key of the dict that it
    returns, or a part of an environment's reward. Empty: it is inferred."""
    success_threshold: float | Literal["auto"] = "auto"
    """Least value of a success: of the part `success` if that is given, otherwise of the whole reward. `auto`: 0.5,
    with a warning if the values are graded."""
    numeric: NumericSection = NumericSection()
    math: MathSection = MathSection()
    patterns: PatternSection = PatternSection()
    code: CodeSection = CodeSection()
    http: HttpSection = HttpSection()
    overlong: OverlongSection = OverlongSection()
    bad_golds: Literal["drop", "error"] = "drop"
    """What to do with rows whose gold answer the verifier cannot read: leave them out and report them, or stop with an
    error."""
    flaky_share: Annotated[float, Meta(gt=0, le=1)] = 0.5
    """Share of unscorable rollouts from which on a prompt is reported as flaky."""
    quarantine_flaky: bool = False
    """Quarantine flaky prompts for 50 batches or more."""
    workers: Annotated[int, Meta(ge=0)] = 1
    """Number of verifier processes per producer. 0, which `init` and `train` choose with a GPU: one, and up to eight
    once verdicts take a millisecond of CPU time, unless the reward uses a GPU or much memory."""
    timeout_s: Annotated[float, Meta(gt=0)] = 10.0
    """Time limit of a verdict, in seconds. A response whose verdict takes longer is not trained on."""
    memory_mib: Annotated[int, Meta(ge=64)] = 4096
    """Largest memory that a verifier process may allocate beside what it imports, in MiB."""
    recycle_after: Annotated[int, Meta(ge=1)] = 100_000
    """Number of verdicts after which a verifier process is replaced."""
    options: dict[str, Any] = {}
    """Fields of a `kind` that is given as module:Class."""
    group: bool | Literal["auto"] = "auto"
    """Give functions that take lists all responses of a group at once. `auto`: if trial calls show that their rewards
    depend on it."""
    concurrency: Annotated[int, Meta(ge=1, le=1024)] = 128
    """Largest number of calls at once in each worker: of `async` functions, `http`, `judge` and `reward_model`."""
    judge: JudgeSection = JudgeSection()
    reward_model: RewardModelSection = RewardModelSection()
    outage_s: Annotated[float, Meta(ge=0)] = 1800.0
    """Seconds for which a run waits for a reward that has stopped working. Then it saves and fails. 0: it never waits,
    and the responses are unscorable."""

    @property
    def runs_user_code(self) -> bool:
        return bool(self.function or self.functions) or ":" in self.kind


VERIFIER_KINDS: tuple[VerifierKind, ...] = get_args(VerifierKind)

MODEL_KINDS = frozenset({"judge", "reward_model"})
"""Verifiers that ask a model about the prompt and its response."""
FUNCTION = "python:"
"""Prefix that tells the name of a function from that of a verifier."""
ANSWER_KINDS = frozenset(VERIFIER_KINDS) - {"python", "http", "format", "agent", *MODEL_KINDS}
"""Verifiers that give 1 for a right answer and 0 for a wrong one."""


def used_kinds(verifier: VerifierSection) -> tuple[str, ...]:
    """Return the verifiers of rows that do not name a verifier of their own."""
    return (*verifier.weights, "python") if verifier.functions else tuple(verifier.weights) or (verifier.kind,)


def functions_of(verifier: VerifierSection) -> dict[str, tuple[str, float]]:
    """Return path and weight of each function by the name of its reward component. That is the function's own name,
    after that of its module if another part is called the same."""
    functions = verifier.functions or ({verifier.function: 1.0} if verifier.function else {})
    names = [*(path.rpartition(":")[2] for path in functions), *verifier.weights]
    return {
        name if names.count(name) == 1 else PurePath(path).name: (path, weight)
        for name, (path, weight) in zip(names, functions.items(), strict=False)
    }


def service_token(http: HttpSection) -> str:
    """Return the token of the reward service, if it gets one. Raise ConfigError if its variable has none."""
    return key_in(http.api_key_env, "verifier.http.api_key_env") if http.url and http.api_key_env else ""


def named_keys(verifier: VerifierSection) -> list[str]:
    """Return the keys in the variables that the section names. They are secrets, whatever they look like."""
    return [os.environ.get(one.api_key_env, "").strip() for one in (verifier.judge, verifier.http)]


def with_function_files(verifier: VerifierSection, change: Callable[[str], str]) -> VerifierSection:
    """Return the section with `change` applied to the path of each file that holds a function, class or model."""

    def changed(path: str) -> str:
        file, _, name = path.rpartition(":")
        return f"{change(file)}:{name}" if file.endswith(".py") else path

    functions = {changed(path): weight for path, weight in verifier.functions.items()}
    paths = {change(path): weight for path, weight in verifier.reward_model.paths.items()}
    models = msgspec.structs.replace(verifier.reward_model, paths=paths)
    return msgspec.structs.replace(
        verifier,
        kind=changed(verifier.kind),
        function=changed(verifier.function),
        functions=functions,
        reward_model=models,
    )
