"""The models and data sets that a configuration names, each of which may be local or on the hub."""

from __future__ import annotations

from gvm_stream.config import Config
from gvm_stream.config.data import prompt_sources
from gvm_stream.config.verifier import used_kinds


def reward_models(config: Config) -> tuple[str, ...]:
    return tuple(config.verifier.reward_model.paths) if "reward_model" in used_kinds(config.verifier) else ()


def named_sources(config: Config) -> list[str]:
    data = [one.data.train for one in prompt_sources(config.data, "train") if one.data.source == "hub"]
    data += [one.data.heldout for one in prompt_sources(config.data, "heldout") if one.data.source == "hub"]
    return [config.model.path, config.learner.teacher, *reward_models(config), *data]
