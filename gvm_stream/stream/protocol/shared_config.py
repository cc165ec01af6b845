"""The settings that must be the same in every process of a run."""

from __future__ import annotations

import os
from pathlib import Path

import msgspec

from gvm_stream.config import Config
from gvm_stream.config.printing import toml_value
from gvm_stream.config.verifier import with_function_files
from gvm_stream.methods import load_methods
from gvm_stream.models.identity import model_content

SHARED_KEYS = (
    "model.path",
    "model.dtype",
    "sampling.temperature",
    "sampling.max_tokens",
    "eval.temperature",
    "eval.top_p",
    "eval.max_tokens",
    "run.steps",
    "verifier.kind",
    "verifier.options",
    "verifier.weights",
    "verifier.answer_marker",
    "verifier.function",
    "verifier.functions",
    "verifier.function_kwargs",
    "verifier.success",
    "verifier.success_threshold",
    "verifier.numeric",
    "verifier.math",
    "verifier.patterns",
    "verifier.overlong",
    "allocation.max_lag",
    "environment.id",
    "environment.args",
    "environment.heldout_args",
)
"""Keys whose values must be the same in every process of a run. The allocator checks them when a peer joins."""
OPTIONAL_KEYS = (
    *("environment.tools", "environment.agent", "data.images", "model.quantization", "producer.weights"),
    *("sampling.top_p", "sampling.top_k", "sampling.min_p", "allocation.variance_target"),
    *("sampling.stop", "sampling.include_stop"),
)
"""Shared keys that a process names only if it uses them."""
OF_TARGET = ("allocation.variance_target", "allocation.rollouts_per_prompt")
"""Keys that set the learner's estimator and the unit of its measurements under a variance target. Producers need not
have them."""
OPEN_DTYPE = "model.dtype as given"
"""Name under which a process says that its `model.dtype` is only what `auto` stands for on its host."""
MODEL = "model: "
"""Prefix of the names under which the content of the model is compared."""


def shared_config_of(config: Config) -> dict[str, str]:
    """Return the values of the keys in `SHARED_KEYS`, and the content of the model under names that begin with `MODEL`,
    as text. A hub model is looked up, which may take seconds."""
    built = msgspec.to_builtins(config)
    built["verifier"] = msgspec.to_builtins(with_function_files(config.verifier, os.path.basename))
    values = {}
    for key in SHARED_KEYS:
        section, name = key.split(".")
        values[key] = str(built[section][name])
    for kind, names in (("judge", ("model", "rubric", "mode")), ("reward_model", ("paths", "label"))):
        if (own := built["verifier"][kind])[names[0]]:
            values |= {f"verifier.{kind}.{name}": str(own[name]) for name in names}
    if config.sampling.truncates:
        values |= {f"sampling.{name}": str(built["sampling"][name]) for name in ("top_p", "top_k", "min_p")}
    if stops := config.sampling.stops:
        values |= {"sampling.stop": toml_value([*stops]), "sampling.include_stop": str(config.sampling.include_stop)}
    if config.allocation.variance_target:
        values |= {key: str(built["allocation"][key.partition(".")[2]]) for key in OF_TARGET}
    if config.model.quantized:
        values["model.quantization"] = config.model.quantized
    if config.sends_adapters:
        values["producer.weights"] = "adapter"
    if config.verifier.reward_model.format != "auto":
        values["verifier.reward_model.format"] = config.verifier.reward_model.format
    if "model.dtype" in config.by_host:
        values[OPEN_DTYPE] = "auto"
    if config.run.methods:
        values["run.methods"] = ", ".join(map(os.path.basename, config.run.methods))
    for method in load_methods(config, "shared").all:
        values |= method.shared_config()
    # Only the name of the folder, for processes that do not know the content of their model.
    values["model.path"] = Path(config.model.path).name
    content = model_content(config.model.source, config.data.chat_template)
    if config.data.images:
        values["data.images"] = "true"
        values["data.processor_kwargs"] = msgspec.json.encode(config.data.processor_kwargs, order="sorted").decode()
    if config.environment.tools:
        values["environment.tools"] = ", ".join(map(os.path.basename, config.environment.tools))
        values["environment.max_tool_calling_iterations"] = str(config.environment.max_tool_calling_iterations)
    if config.environment.agent:
        values["environment.agent"] = os.path.basename(config.environment.agent)
    if config.environment.multi_turn:  # producers apply the template themselves
        content["data.chat_template_kwargs"] = toml_value(dict(sorted(config.data.chat_template_kwargs.items())))
    return values | {MODEL + what: text for what, text in content.items()}
