"""Configuration keys that distinguish experiments, and those that change how accuracy is measured. Configurations
are given as values by dotted keys."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from gvm_stream.commands.compare.control import SHARED
from gvm_stream.config.resolve import METHOD

Values = Mapping[str, Any]

INCIDENTAL = (
    *("run.seed", "run.dir", "run.log_format", "run.restarts", "run.rollouts_mib", "stream.", "metrics."),
    *("producer.servers", "learner.checkpoint_every", "learner.keep_checkpoints"),
    *("learner.checkpoint_s", "learner.weights_dir", "learner.keep_every"),
)
"""Keys, and key prefixes, in which the runs of one arm may differ."""
DEVICES = ("learner.device", "producer.device")
ROWS = (
    *("data.source", "data.heldout", "data.name", "data.revision", "data.prompt_", "data.answer_column"),
    *("data.max_prompt_tokens", "data.reasoning_gym.", "data.choice_", "data.column_names", "data.sheet"),
    "eval.prompts",
)
"""Keys that choose the held-out rows."""
PRESENTATION = (
    *("data.format", "data.system", "data.chat_template", "data.images", "data.processor_kwargs"),
    *("environment.id", "environment.args", "environment.heldout_args", "environment.tools", "environment.agent"),
)
"""Keys that say how the model gets them."""
VERIFIER = (
    *("verifier.kind", "verifier.options", "verifier.weights", "verifier.answer_marker", "verifier.function"),
    *("verifier.success", "verifier.numeric.", "verifier.math.", "verifier.patterns.", "verifier.code."),
    *("verifier.http.url", "verifier.bad_golds", "data.verifier_column"),
    *("verifier.judge.model", "verifier.judge.rubric", "verifier.judge.mode"),
    *("verifier.reward_model.paths", "verifier.reward_model.label", "verifier.reward_model.format"),
)


def experiment(config: Values) -> dict[str, Any]:
    """Return the values that all runs of an arm share. Which of the GPUs a run had does not count."""
    values = {key: value for key, value in config.items() if not key.startswith(INCIDENTAL)}
    return values | {key: str(config[key]).partition(":")[0] for key in DEVICES if key in config}


def differing(configs: Sequence[Values]) -> list[str]:
    """Return the keys that do not have the same value in all."""
    keys = dict.fromkeys(key for config in configs for key in config)
    return [key for key in keys if any(config.get(key) != configs[0].get(key) for config in configs)]


def beside_allocation(keys: Sequence[str]) -> list[str]:
    """Return those of the differing keys that make a run learn otherwise, if the allocation differs too."""
    if "allocation.policy" not in keys:
        return []
    method = [key for key in keys if key.startswith(METHOD)]
    return [key for key in method if key in SHARED or not key.startswith(("allocation.", "learner.advantage", "eval."))]


def other_measures(first: Values, second: Values, *, greedy: bool, rows_known: bool) -> list[str]:
    """Return why the accuracies of two runs do not mean the same, each reason with its keys. With `rows_known`,
    the keys that choose the held-out rows do not count."""
    if greedy:
        first, second = ({**config, "eval.temperature": 0, "eval.top_p": 1} for config in (first, second))
    prompts = _presentation if rows_known else _prompts
    aspects = {"other held-out prompts": prompts, "another verifier": _verifier, "other sampling": _sampling}
    found = {aspect: differing([values(first), values(second)]) for aspect, values in aspects.items()}
    return [f"{aspect} ({', '.join(keys)})" for aspect, keys in found.items() if keys]


def _presentation(config: Values) -> Values:
    return {key: value for key, value in config.items() if key.startswith(PRESENTATION)}


def _prompts(config: Values) -> Values:
    values = {key: value for key, value in config.items() if key.startswith(ROWS + PRESENTATION)}
    if config.get("data.heldout") or config.get("data.heldout_sets"):
        return values | {"data.heldout_share": None, "data.heldout_by": None}
    return values | {key: config.get(key) for key in ("data.train", "data.train_sets", "data.train_split")}


def _verifier(config: Values) -> Values:
    values = {key: value for key, value in config.items() if key.startswith(VERIFIER)}
    # In every other mode, a response that was cut off is no success.
    return values | {"verifier.overlong.mode": config.get("verifier.overlong.mode") == "score"}


def _sampling(config: Values) -> Values:
    temperature = config.get("eval.temperature")
    return {
        "eval.temperature": config.get("sampling.temperature") if temperature == "auto" else temperature,
        "sampling.stop": config.get("sampling.stop") or None,
        "sampling.include_stop": config.get("sampling.include_stop"),
        "eval.top_p": config.get("eval.top_p"),
        "eval.max_tokens": config.get("eval.max_tokens") or config.get("sampling.max_tokens"),
    }
