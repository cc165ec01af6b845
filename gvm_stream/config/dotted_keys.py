"""A configuration as a flat mapping from dotted keys, such as `learner.lr`, to values and to defaults."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any, get_args, get_type_hints

import msgspec

from gvm_stream.config import BUDGETS, UNLIMITED_STEPS, Config, ModelSection
from gvm_stream.config.learner import MUON_FACTOR
from gvm_stream.config.recipes import PLAIN, recipe_keys, target_keys

REWARD_KEYS = tuple(f"verifier.{name}" for name in ("kind", "weights", "function", "judge", "reward_model"))
"""Beginnings of the keys that name a reward. Without any, the reward of an agent is what it returns."""


def dotted(raw: Mapping[str, Any], section: type[msgspec.Struct] = Config) -> dict[str, Any]:
    """Return the values of a parsed file by their dotted keys. A table that is no section is one value."""
    sections, values = _sections(section), dict[str, Any]()
    for name, value in raw.items():
        if name in sections and isinstance(value, dict):
            values |= {f"{name}.{key}": one for key, one in dotted(value, sections[name]).items()}
        else:
            values[name] = value
    return values


def nested(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the tables that have these dotted keys."""
    raw: dict[str, Any] = {}
    for key, value in values.items():
        for name in reversed(key.split(".")):
            value = {name: value}
        raw = merged(raw, value)
    return raw


def values_of(config: Config) -> dict[str, Any]:
    """Return the values of all keys as JSON has them, by their dotted keys."""
    return dotted(msgspec.json.decode(msgspec.json.encode(config)))


@functools.cache
def defaults() -> Mapping[str, Any]:
    """Return the default of every key as JSON has it, and an empty `model.path`."""
    sections = {field.name: field.default for field in msgspec.structs.fields(Config)}
    sections["model"] = ModelSection(path="")
    return dotted(msgspec.json.decode(msgspec.json.encode(sections)))


@functools.cache
def _sections(section: type[msgspec.Struct]) -> dict[str, type[msgspec.Struct]]:
    hints = get_type_hints(section).items()
    return {name: hint for name, hint in hints if isinstance(hint, type) and issubclass(hint, msgspec.Struct)}


def merged(below: dict[str, Any], above: dict[str, Any]) -> dict[str, Any]:
    tables = [name for name in below if isinstance(below[name], dict) and isinstance(above.get(name), dict)]
    return below | above | {name: merged(below[name], above[name]) for name in tables}


def implied_keys(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values that keys have in place of their defaults, because of the recipe or other keys in `given`."""
    keys = PLAIN | recipe_keys(given)
    keys |= target_keys({**keys, **given})
    if any(given.get(f"run.{key}") for key in BUDGETS):
        keys["run.steps"] = UNLIMITED_STEPS
    if given.get("learner.optimizer") == "muon" and isinstance(rate := given.get("learner.muon_lr"), int | float):
        keys["learner.lr"] = rate / MUON_FACTOR  # for the weights that Muon does not train
    if {**keys, **given}.get("learner.lr", "auto") != "auto" or not has_end({**keys, **given}):
        keys["learner.schedule"] = "constant"  # otherwise it decays, or the noise of the last steps stays in the model
    if given.get("producer.engine_options"):
        keys["producer.engine"] = "vllm"
    if given.get("eval.temperature", "auto") != "auto":
        keys["eval.greedy"] = False
    if "eval.prompts" in given:
        keys["eval.fit_to_time"] = False
    if given.get("environment.agent") and not any(key.startswith(REWARD_KEYS) for key in given):
        keys["verifier.kind"] = "agent"
    return keys


def has_end(keys: Mapping[str, Any]) -> bool:
    """Return whether a run has a length towards whose end its learning rate can decay."""
    budgets = (keys.get(f"run.{key}") for key in ("epochs", "max_seconds", "max_generated_tokens", "max_total_tokens"))
    return keys.get("run.steps") != UNLIMITED_STEPS or any(budgets)


def own_keys(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys that would have another value if they were left out."""
    own = dict(values)
    for _ in range(2):  # some keys follow from whether another is given at all
        implied = {**defaults(), **implied_keys(own)}
        own = {key: value for key, value in values.items() if key not in implied or value != implied[key]}
    return own


def entry_type(hint: Any) -> type[msgspec.Struct] | None:  # noqa: ANN401
    """Return the type of the sections in a table of sections by name, or None for every other type."""
    arguments = get_args(hint)
    found = arguments[1] if len(arguments) > 1 else None
    return found if isinstance(found, type) and issubclass(found, msgspec.Struct) else None
