"""Makes the rows and reward functions of a call for TRL mean what they mean there."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Collection, Mapping
from os import PathLike
from typing import Any

from gvm_stream.api.findings import Findings
from gvm_stream.api.functions import referred_to
from gvm_stream.api.reward_models import is_reward_model
from gvm_stream.fingerprints.bytecode import nested_codes
from gvm_stream.verify.reward.signature import is_for_trl, takes_lists
from gvm_stream.verify.reward_function import signature_of

OWN_LAYOUT = ("data.prompt_column", "data.prompt_template", "data.answer_column", "data.choice_columns")
"""Keys that show that the rows of a call are not laid out for TRL."""


def first_row(data: Any) -> Mapping[str, object]:  # noqa: ANN401
    """Return the first row of rows that the script holds, or nothing for a file."""
    if isinstance(data, str | PathLike) or not len(data):
        return {}
    return dict(next(iter(data.head(1).to_dict("records") if hasattr(data, "iloc") else data)))


def with_prompt_keys(keys: Mapping[str, object], prompt: object, findings: Findings) -> dict[str, object]:
    """TRL shows the column `prompt` and no other, and applies the chat template to conversations only."""
    if isinstance(prompt, str):
        findings.notes.append('Prompts that are texts get no chat template, as in TRL; format="chat" applies it.')
        keys = {key: value for key, value in keys.items() if not key.startswith("data.chat_template")}
    form = "raw" if isinstance(prompt, str) else "chat"
    return {**keys, "data.format": form, "data.prompt_column": "prompt", "data.choice_columns": []}


def naming_completions(part: Any, columns: Collection[str]) -> Any:  # noqa: ANN401
    """Return a reward whose signature names `completions`, if TRL would pass them in its `**kwargs`."""
    signature = _signature(part)
    if signature is None or takes_lists(signature.parameters) or not is_for_trl(signature, columns):
        return part
    *named, others = (one.replace(annotation=one.empty) for one in signature.parameters.values())
    wrapped: Any = functools.partial(part)
    wrapped.__signature__ = inspect.Signature([*named, inspect.Parameter("completions", others.KEYWORD_ONLY), others])
    return wrapped


def is_list_function(part: object) -> bool:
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


def evaluation_keys(keys: Mapping[str, object]) -> dict[str, object]:
    """Return the keys with which the groups of all evaluations have the size that functions of lists count on."""
    size = keys.get("eval.samples", keys.get("allocation.rollouts_per_prompt"))
    if not isinstance(size, int) or keys.get("eval.temperature") == 0 or keys.get("verifier.group") is False:
        return {}
    return {"eval.samples": size} | ({} if keys.get("eval.every_steps") == 0 else {"eval.curve_samples": size})


def _signature(part: object) -> inspect.Signature | None:
    return signature_of(part) if callable(part) and not is_reward_model(part) else None
