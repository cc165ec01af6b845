"""Turns the reward of a call into keys. Functions that the script holds are written to a file for the verifiers."""

from __future__ import annotations

import functools
import inspect
import os
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import xxhash

from gvm_stream.api.arguments import Arguments, Findings, shown
from gvm_stream.api.functions import referred_to, save_functions
from gvm_stream.api.reward_models import is_reward_model, reward_model_path, trl_format
from gvm_stream.broker.fingerprints.bytecode import nested_codes
from gvm_stream.common.files import write_atomically
from gvm_stream.config.verifier import VERIFIER_KINDS
from gvm_stream.errors import ConfigError
from gvm_stream.verify.reward.signature import is_for_trl, takes_lists
from gvm_stream.verify.reward_function import signature_of, undecorated

RewardPart = str | Callable[..., object]
Reward = RewardPart | Iterable[RewardPart] | Mapping[Any, float]

OWN_LAYOUT = ("data.prompt_column", "data.prompt_template", "data.answer_column", "data.choice_columns")
"""Keys that show that the rows of a call are not laid out for TRL."""
NEVER = 1_000_000
"""A number of batches that no run reaches."""


class GivenReward(NamedTuple):
    parts: list[object]
    """The functions, verifiers and models that are added up."""
    keys: dict[str, object]
    code: str
    """Checksum of the functions."""


def given_reward(
    call: Arguments,
    row: Collection[str],
    weights: list[float] | None,
    added: Sequence[object],
    staging: Path,
    findings: Findings,
) -> GivenReward:
    """`row` has the columns of a call for TRL, and `weights` are its `reward_weights`. `added` are the rewards of an
    environment, for which the call has neither weights nor tokenizers."""
    reward, given = call.reward, call.reward_tokenizers
    parts = [] if reward is None else weighted_parts(reward)
    parts = [(_naming_completions(part, row) if row else part, weight) for part, weight in parts]
    without_keys = GivenReward([*(part for part, _ in parts), *added], {}, "")
    tokenizers = given if isinstance(given, list | tuple) else [] if given is None else [given]
    if tokenizers and len(tokenizers) != len(parts):
        findings.refuse(f"reward_processing_classes has {len(tokenizers)} members; expected one for each reward")
        return without_keys
    if weights is not None and (len(weights) != len(parts) or isinstance(reward, Mapping)):
        findings.refuse(f"reward_weights = {shown(weights)}: expected one for each of a list of {len(parts)} rewards")
        return without_keys
    if reward is None and not added:
        return without_keys
    if weights:
        parts = [(part, weight) for (part, _), weight in zip(parts, weights, strict=True)]
    weighted = [*parts, *((part, 1.0) for part in added)]
    if tokenizers:
        tokenizers = [*tokenizers, *[None] * len(added)]
    try:
        keys, code = saved_reward(weighted, staging / "rewards.py", tokenizers)
    except ConfigError as error:
        findings.refuse(error.args[0])
        return without_keys
    return GivenReward(without_keys.parts, {f"verifier.{key}": value for key, value in keys.items()}, code)


def weighted_parts(reward: Reward) -> list[tuple[RewardPart, float]]:
    given: object = reward
    parts: Any = given if isinstance(given, Iterable) and not (isinstance(given, str) or callable(given)) else [given]
    return list(parts.items()) if isinstance(parts, Mapping) else [(part, 1.0) for part in parts]


def saved_reward(
    weighted: Sequence[tuple[Any, float]], path: Path, tokenizers: Sequence[object] = ()
) -> tuple[dict[str, object], str]:
    """Return the keys of [verifier] for a reward, and the checksum of its functions, which are written to `path`."""
    kinds: dict[str, float] = {}
    functions: dict[str, float] = {}
    saved: dict[str, Callable[..., object]] = {}
    models: dict[str, float] = {}
    for (part, weight), tokenizer in zip(weighted, tokenizers or [None] * len(weighted), strict=True):
        if is_reward_model(part):
            model, kinds["reward_model"] = reward_model_path(part, tokenizer, path.parent), 1.0
            models[model] = models.get(model, 0) + weight
        elif callable(part):
            name = _free_name(part, saved)
            saved[name], functions[f"{path}:{name}"] = part, weight
        elif part in VERIFIER_KINDS or (isinstance(part, str) and ":" in part):
            (kinds if part in VERIFIER_KINDS else functions)[part] = weight
        else:
            raise ConfigError(
                f"reward = {part!r}: expected a function, or one of {', '.join(VERIFIER_KINDS)}, or a model, "
                "or the name of a function as module:function"
            )
    if not weighted:
        raise ConfigError("reward is empty; expected at least one function or verifier")
    source, code = save_functions(saved) if saved else (b"", "")
    if source:
        write_atomically(path, source)
    files = [Path(part.rpartition(":")[0]) for part, _ in weighted if isinstance(part, str) and ".py:" in part]
    code += "".join(xxhash.xxh3_64_hexdigest(file.read_bytes()) for file in files if os.access(file, os.R_OK))
    keys: dict[str, object] = {"reward_model.paths": models} if models else {}
    if [weight for _, weight in weighted] != [1]:
        return keys | ({"weights": kinds} if kinds else {"kind": "python"}) | {"functions": functions}, code
    keys |= {"kind": next(iter(kinds))} if kinds else {"kind": "python", "function": next(iter(functions))}
    return keys, code


def reward_name(function: Callable[..., object]) -> str:
    own = getattr(undecorated(getattr(function, "func", function)), "__name__", type(function).__name__)
    return own if re.fullmatch(r"[^\W\d]\w*", own) else "reward"


def _free_name(function: Callable[..., object], taken: Mapping[str, object]) -> str:
    """Return an unused name for a reward component."""
    name = reward_name(function)
    return next(free for n in range(1, len(taken) + 2) if (free := name + f"_{n}" * (n > 1)) not in taken)


def trl_convention_keys(
    parts: list[object], keys: Mapping[str, object], own: Mapping[str, object], findings: Findings
) -> dict[str, object]:
    """Return the further keys with which the rewards of a call for TRL get what they get there."""
    found, lists = trl_format(parts, keys, findings), any(map(_is_list_function, parts))
    own_layout = not own.keys().isdisjoint(OWN_LAYOUT) or own.get("data.convention") == "auto"
    if own_layout or not (lists or found):
        return found
    found["data.convention"] = "trl"
    if lists or "eval.samples" in keys:
        found |= _evaluation_keys(keys)
    if any(map(reads_progress, parts)):
        found["learner.max_skipped"] = NEVER
    return found


def _evaluation_keys(keys: Mapping[str, object]) -> dict[str, object]:
    """Return the keys with which the groups of all evaluations have the size that functions of lists count on."""
    size = keys.get("eval.samples", keys.get("allocation.rollouts_per_prompt"))
    if not isinstance(size, int) or keys.get("eval.temperature") == 0 or keys.get("verifier.group") is False:
        return {}
    return {"eval.samples": size} | ({} if keys.get("eval.every_steps") == 0 else {"eval.curve_samples": size})


def _naming_completions(part: Any, columns: Collection[str]) -> Any:  # noqa: ANN401
    """Return a reward whose signature names `completions`, if TRL would pass them in its `**kwargs`."""
    signature = _signature(part)
    if signature is None or takes_lists(signature.parameters) or not is_for_trl(signature, columns):
        return part
    *named, others = (one.replace(annotation=one.empty) for one in signature.parameters.values())
    wrapped: Any = functools.partial(part)
    wrapped.__signature__ = inspect.Signature([*named, inspect.Parameter("completions", others.KEYWORD_ONLY), others])
    return wrapped


def _is_list_function(part: object) -> bool:
    return (signature := _signature(part)) is not None and takes_lists(signature.parameters)


def reads_progress(part: object) -> bool:
    """Return whether a reward names `trainer_state`, so that it may be constant for a long time and then change."""
    return names_argument(part, "trainer_state")


def names_argument(part: object, name: str) -> bool:
    """Return whether a reward, or a function that it hands its `**kwargs` to, has a parameter or a text `name`."""
    functions: list[Any] = [part] if _signature(part) else []
    for one in functions:
        inner = getattr(one, "func", one)
        inner = getattr(inner, "__func__", inner) if inspect.isroutine(inner) else type(inner).__call__
        codes = [*nested_codes(inner.__code__)] if inspect.isfunction(inner) else []
        signature = signature_of(one)
        if name in (*(signature.parameters if signature else ()), *(text for code in codes for text in code.co_consts)):
            return True
        if inspect.isfunction(inner) and inner.__code__.co_flags & inspect.CO_VARKEYWORDS:
            functions += [
                found for _, found in referred_to(inner) if inspect.isfunction(found) and found not in functions
            ]
    return False


def _signature(part: object) -> inspect.Signature | None:
    return signature_of(part) if callable(part) and not is_reward_model(part) else None
