"""Rules about the verifiers and functions that make up the reward."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from gvm_stream.config import Config, VerifierSection
from gvm_stream.config.credentials import variable_problem
from gvm_stream.config.judges import JudgeSection
from gvm_stream.config.verifier import ANSWER_KINDS, functions_of, used_kinds

_NAME = r"[^\W\d]\w*(\.[^\W\d]\w*)*"
_FUNCTION = re.compile(rf"({_NAME}|.+\.py):{_NAME}")


def verifiers(config: Config) -> Iterator[str]:
    if problem := verifier_problem(config.verifier, used_kinds(config.verifier)):
        yield problem
    if "agent" in used_kinds(config.verifier) and not config.environment.agent:
        yield 'the verifier "agent" is the reward that an agent returns; expected environment.agent with it'


def limits(config: Config) -> Iterator[str]:
    if "code" in used_kinds(config.verifier) and config.verifier.code.wall_s >= config.verifier.timeout_s:
        yield (
            f"verifier.code.wall_s = {config.verifier.code.wall_s:g} must be below verifier.timeout_s = "
            f"{config.verifier.timeout_s:g}: a slow program would be Unscorable, not wrong"
        )
    overlong = config.verifier.overlong
    for key, max_tokens in (("sampling", config.sampling.max_tokens), ("eval", config.eval_sampling.max_tokens)):
        if overlong.mode == "penalty" and overlong.buffer_tokens > max_tokens:
            yield (
                f"verifier.overlong.buffer_tokens = {overlong.buffer_tokens} must not be above {key}.max_tokens = "
                f"{max_tokens}"
            )


def parts(verifier: VerifierSection) -> Iterator[str]:
    """The functions and verifiers must add up to one reward."""
    weights, functions = verifier.weights, verifier.functions
    if functions and (verifier.function or "python" in weights):
        other = f'verifier.function = "{verifier.function}"' if verifier.function else "verifier.weights.python"
        yield f"{other} has no effect beside verifier.functions: give each function its weight there"
    if functions and not weights and verifier.kind not in ("exact", "python"):
        yield (
            f'verifier.kind = "{verifier.kind}" has no effect beside verifier.functions: add it to them with '
            f'verifier.weights = {{ {verifier.kind} = 1.0 }}, or set it to "python"'
        )
    if ":" in verifier.kind and weights:
        yield f'verifier.kind = "{verifier.kind}" has no effect beside verifier.weights: leave one of them out'
    if verifier.options and ":" not in verifier.kind:
        yield f'verifier.options = {verifier.options} are for a class as module:Class, not for "{verifier.kind}"'
    if len(functions_of(verifier)) < len(functions):
        yield f"verifier.functions = {functions} has two functions with the same names of file and function"
    if verifier.function_kwargs and not functions_of(verifier):
        yield f"verifier.function_kwargs = {verifier.function_kwargs} has no effect without verifier.function"


def success(config: Config) -> Iterator[str]:
    """The reward must be able to count as a success, unless an environment or the rows decide how to judge."""
    verifier, sets = config.verifier, (*config.data.train_sets.values(), *config.data.heldout_sets.values())
    if config.environment.id or config.data.verifier_column or any(one.verifier for one in sets):
        return
    kinds, threshold = used_kinds(verifier), verifier.success_threshold
    built_in = set(kinds) <= {*ANSWER_KINDS, "format"}
    summands = [*verifier.weights, *functions_of(verifier)]
    names = summands if verifier.weights or len(summands) > 1 else [*kinds] if built_in else []
    if names and verifier.success and not any(f"{verifier.success}.".startswith(f"{name}.") for name in names):
        yield f'verifier.success = "{verifier.success}" must be a part of the reward: {", ".join(names)}'
    weights = [1.0] if verifier.success or not verifier.weights else verifier.weights.values()
    low, high = sum(min(weight, 0) for weight in weights), sum(max(weight, 0) for weight in weights)
    if built_in and threshold != "auto" and not low < threshold <= high:
        yield f"verifier.success_threshold = {threshold:g} must be above {low:g} and at most {high:g}, as rewards are"


def judge_budget(config: Config) -> Iterator[str]:
    judge = config.verifier.judge
    used = "judge" in named_kinds(config) or (config.data.verifier_column and judge.url)
    for key in ("max_judge_calls", "max_judge_tokens"):
        if (limit := getattr(config.run, key)) and not used:
            yield f'run.{key} = {limit:.12g} would never end the run; expected the verifier "judge" with it'


def verifier_problem(verifier: VerifierSection, kinds: Iterable[str]) -> str:
    """Return a sentence about the first missing or wrong setting that one of `kinds` needs, or an empty string if all
    are right."""
    for kind in kinds:
        if kind in ("regex", "format"):
            key = "answer" if kind == "regex" else "format"
            if problem := _pattern_problem(f"verifier.patterns.{key}", getattr(verifier.patterns, key), kind):
                return problem
        elif kind == "python":
            for path in verifier.functions or [verifier.function]:
                if not _FUNCTION.fullmatch(path):
                    key = "verifier.functions:" if verifier.functions else "verifier.function ="
                    return f'{key} "{path}" must be module:function for the verifier "python", or path/file.py:function'
        elif kind == "judge" and (problem := judge_problem(verifier.judge)):
            return problem
        elif kind == "reward_model" and not verifier.reward_model.paths:
            return (
                'verifier.reward_model.paths is empty; the verifier "reward_model" needs a model with its weight there'
            )
        elif kind == "http" and not re.match(r"https?://[^/\s]", verifier.http.url):
            return (
                f'verifier.http.url = "{verifier.http.url}" must be http://... or https://... for the verifier "http"'
            )
        elif kind == "http" and (problem := variable_problem(verifier.http.api_key_env, "verifier.http.api_key_env")):
            return problem
    return ""


def _pattern_problem(key: str, pattern: str, kind: str) -> str:
    if not pattern:
        return f'{key} is empty; the verifier "{kind}" needs a regular expression there'
    try:
        re.compile(pattern)
    except (re.error, OverflowError, RecursionError) as error:
        return f'{key} = "{pattern}" is not a regular expression: {error}'
    return ""


def judge_problem(judge: JudgeSection) -> str:
    """Return a sentence about the first missing or wrong key, or an empty string. It quotes no secret."""
    if "api-version=" in judge.url:
        return "verifier.judge.url has an api-version; expected Azure's form https://NAME.openai.azure.com/openai/v1"
    if re.search(r"^[^/]*(//)?[^/]*@|\?", judge.url):
        return (
            "verifier.judge.url has credentials or a query; expected the key in verifier.judge.api_key_env's variable"
        )
    if not re.match(r"https?://[^/\s]", judge.url):
        return f'verifier.judge.url = "{judge.url}" must be http://... or https://... for the verifier "judge"'
    if judge.url.rstrip("/").endswith("/chat/completions"):
        return f'verifier.judge.url = "{judge.url}": expected the base URL, without /chat/completions'
    for key in ("model", "rubric"):
        if not getattr(judge, key).strip():
            return f'verifier.judge.{key} is empty; the verifier "judge" needs a text there'
    if problem := variable_problem(judge.api_key_env, "verifier.judge.api_key_env"):
        return problem
    for name in sorted(judge.options.keys() & {"model", "messages", "stream", "n", "api_key"}):
        return f"verifier.judge.options.{name} cannot be set: gvm-stream does"
    return ""


def named_kinds(config: Config) -> set[str]:
    """Return the verifiers of the configuration and of its sets of prompts. Rows may name others."""
    sets = (*config.data.train_sets.values(), *config.data.heldout_sets.values())
    return {*used_kinds(config.verifier), *(own.verifier for own in sets)}


def runs_programs(config: Config) -> bool:
    """Return whether a verifier of the configuration runs programs in the sandbox."""
    return "code" in named_kinds(config)
