"""Conflicts between settings, and between settings and the files of their models.

`config`, `doctor` and `run` apply these rules before a process starts (`runner/preflight.py`). Each raises an error
with one sentence. None of them imports torch or reads weights.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping
from difflib import get_close_matches
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import msgspec

from gvm_stream.checks.engine import check_engine
from gvm_stream.checks.images import check_images
from gvm_stream.checks.quantization import check_quantization
from gvm_stream.config import Config, LearnerSection
from gvm_stream.config.verifier import used_kinds
from gvm_stream.dependencies.installed import install_advice
from gvm_stream.errors import ConfigError
from gvm_stream.estimators.base import Advantage
from gvm_stream.methods import load_methods
from gvm_stream.models.dtypes import runs_in_float16
from gvm_stream.models.files import (
    ADAPTER,
    holder_of,
    max_positions,
    read_settings,
    small_files,
    split_revision,
    text_settings,
)
from gvm_stream.models.tokens import own_template, read_template

log = logging.getLogger(__name__)

VLLM_ARGUMENTS = {
    *("model", "dtype", "seed", "max_num_seqs", "max_model_len", "scheduling_policy", "generation_config"),
    *("logprobs_mode", "enable_prefix_caching", "skip_tokenizer_init", "weight_transfer_config"),
}
"""Arguments of vLLM that gvm-stream sets itself."""
TEMPLATE_ARGUMENTS = {
    *("messages", "conversation", "chat_template", "add_generation_prompt", "continue_final_message", "tokenize"),
}
"""Arguments of a chat template that gvm-stream sets itself."""
LORA_VARIANTS = ("use_dora", "use_qalora", "lora_bias", "modules_to_save", "trainable_token_indices")
"""Settings of peft with which an adapter is more than two factors for each matrix."""


def check_settings(config: Config) -> None:
    """Apply the rules that need no model."""
    check_learner(config.learner)
    try:
        config.check_nccl()
    except ValueError as error:
        raise ConfigError(str(error)) from error
    if config.producer.uses_vllm:
        check_engine_options(config.producer.engine_options)
    _check_revisions(config)
    _check_judge(config)


def check_models(config: Config) -> None:
    """Apply the rules about the files of the models. Unavailable files break no rule."""
    check_quantization(config, models_of(config))
    for key, source in models_of(config).items():
        _check_files(key, source)
        check_float16(config, key, source)
    check_room(config, max_positions(text_settings(config.model.source)))
    check_template(config)
    check_images(config)
    if config.learner.attention.startswith("flash") and config.model.dtype == "float32":
        raise ConfigError(
            f'learner.attention = "{config.learner.attention}" needs model.dtype = "bfloat16" or "float16"'
        )
    _check_adapter(config)
    _check_vllm(config)
    check_engine(config)


def models_of(config: Config) -> dict[str, str]:
    """Return the sources of the models that the learner loads, by their keys."""
    return {"model.path": config.model.source} | load_methods(config, "shared").models()


def check_user_classes(config: Config) -> None:
    """Apply the rules about the user's policy and advantage, which are not imported when a configuration is read."""
    methods = load_methods(config, "shared")
    try:
        config.check_policy(methods.max_cost)
        config.check_estimator(single=methods.advantage.single or type(methods.advantage) is Advantage)
    except ValueError as error:
        raise ConfigError(str(error)) from error


def check_learner(learner: LearnerSection) -> None:
    if learner.average and learner.bema:
        raise ConfigError(
            f"learner.average = {learner.average:g} and learner.bema = {learner.bema:g} are two averages of the "
            "weights; expected one of them to be 0"
        )
    if learner.optimizer_options and ":" not in learner.optimizer:
        raise ConfigError(
            f"learner.optimizer_options = {learner.optimizer_options} are for an optimiser that is given as "
            f'module:Class; learner.optimizer is "{learner.optimizer}"'
        )
    if learner.optimizer == "adamw_8bit" and find_spec("bitsandbytes") is None:
        raise ConfigError(f'learner.optimizer = "adamw_8bit" needs bitsandbytes: {install_advice("qlora")}')
    if learner.offload_activations and not learner.gradient_checkpointing:
        raise ConfigError(
            "learner.offload_activations = true moves what learner.gradient_checkpointing keeps, which is false; "
            "expected true"
        )
    if learner.device == "cpu" and learner.attention.startswith("fl"):
        raise ConfigError(
            f'learner.attention = "{learner.attention}" trains on GPUs only, and learner.device is "cpu"; expected '
            '"auto", "sdpa" or "eager"'
        )
    if learner.snr_scaling and not learner.measure_every:
        raise ConfigError(
            f"learner.snr_scaling = {learner.snr_scaling:g} needs measurements of the gradient, and "
            "learner.measure_every = 0 means that there are none; expected 1 or more"
        )


def check_engine_options(options: Mapping[str, Any]) -> None:
    if taken := sorted(VLLM_ARGUMENTS & options.keys()):
        raise ConfigError(f"producer.engine_options.{taken[0]} cannot be set: gvm-stream does")
    overrides = options.get("hf_overrides", {})
    if not isinstance(overrides, dict):
        raise ConfigError(f"producer.engine_options.hf_overrides = {overrides!r}: expected a table")
    if "rope_" in str(overrides):
        raise ConfigError(
            f"producer.engine_options.hf_overrides = {overrides} would change the positions for vLLM and not for the "
            "learner; write them into the config.json of model.path"
        )


def check_room(config: Config, window: int | None) -> None:
    """The longest prompt and the longest response together must fit the context window of the model."""
    key = "eval" if config.eval.max_tokens > config.sampling.max_tokens else "sampling"
    prompt, response = config.data.max_prompt_tokens, getattr(config, key).max_tokens
    if window is not None and prompt + response > window and "hf_overrides" not in config.producer.engine_options:
        raise ConfigError(
            f"data.max_prompt_tokens = {prompt} and {key}.max_tokens = {response} make {prompt + response} tokens, "
            f"but the context window of model.path = {config.model.path!r} has {window}"
        )


def _check_files(key: str, source: str) -> None:
    name, revision = split_revision(source)
    if revision and not small_files(source).is_dir() and small_files(name).is_dir():
        pin = "model.revision" if key == "model.path" else f"{key}_revision"
        raise ConfigError(f'{pin} = "{revision}" was not found; expected a commit, tag or branch of {name}')
    adapter = read_settings(source, ADAPTER)
    if odd := next(filter(adapter.get, ("alora_invocation_tokens", "num_virtual_tokens", "layer_replication")), ""):
        raise ConfigError(f"{key} = {source!r} is an adapter with {odd}; expected one that can be merged into weights")
    ends = read_settings(holder_of(source, "generation_config.json"), "generation_config.json").get("eos_token_id")
    if not all(isinstance(token, int | None) for token in (ends if isinstance(ends, list) else [ends])):
        raise ConfigError(
            f"generation_config.json of {key} = {source!r} has eos_token_id = {ends!r}; expected numbers of tokens"
        )


def _check_revisions(config: Config) -> None:
    data, learner = config.data, config.learner
    sets = {f"data.heldout_sets.{name}": one for name, one in data.heldout_sets.items()}
    sets |= {f"data.train_sets.{name}": one for name, one in data.train_sets.items()}
    pinned = [
        ("model.revision", config.model.revision, "model.path", config.model.path, True),
        ("learner.teacher_revision", learner.teacher_revision, "learner.teacher", learner.teacher, True),
        ("data.revision", data.revision, "data.train", data.train, data.source == "hub"),
        *(
            (f"{key}.revision", one.revision, f"{key}.path", one.path, (one.source or data.source) == "hub")
            for key, one in sets.items()
        ),
    ]
    for key, revision, of, name, from_hub in pinned:
        if revision and (not from_hub or "://" in name or Path(name).exists()):
            raise ConfigError(f'{key} = "{revision}" is for a name on the hub, and {of} = "{name}" is none')


def check_template(config: Config) -> None:
    data = config.data
    if not (data.chat_template or data.chat_template_kwargs):
        return
    import jinja2
    from jinja2.ext import loopcontrols

    key = "chat_template" if data.chat_template else "chat_template_kwargs"
    if data.format == "raw" and not config.environment.id:
        raise ConfigError(f'data.{key} is for data.format = "chat"; "raw" takes prompts as they are')
    if data.chat_template and (renderer := config.environment.renderer.get("name", "default")) != "default":
        raise ConfigError(
            f'data.chat_template and environment.renderer.name = "{renderer}" exclude each other: that renderer reads '
            "no template"
        )
    template = read_template(data.chat_template) or own_template(config.model.source)
    try:  # transformers adds a tag of its own to Jinja
        parsed = jinja2.Environment(extensions=[loopcontrols]).parse(
            re.sub(r"{%-?\s*(end)?generation\s*-?%}", "", template)
        )
    except (jinja2.TemplateSyntaxError, RecursionError) as error:
        which = (
            f"data.chat_template = {data.chat_template[:200]!r}" if data.chat_template else "the model's chat template"
        )
        raise ConfigError(f"{which} is no valid Jinja in line {getattr(error, 'lineno', 1)}: {error}") from error
    read = {node.name for node in parsed.find_all(jinja2.nodes.Name) if node.ctx == "load"}
    if data.chat_template and "messages" not in read:
        raise ConfigError(f"data.chat_template = {data.chat_template[:200]!r} does not read `messages`, the prompt")
    for name, value in data.chat_template_kwargs.items():
        where = f"data.chat_template_kwargs.{name} = {msgspec.json.encode(value).decode()}"
        if name in TEMPLATE_ARGUMENTS:
            raise ConfigError(f"{where} cannot be set: gvm-stream does")
        if template and name not in read:
            nearest = "".join(f'; did you mean "{one}"?' for one in get_close_matches(name, read, 1))
            raise ConfigError(f"{where} would have no effect: the chat template has no such variable{nearest}")
        if isinstance(value, str) and value.lower() in ("true", "false"):
            raise ConfigError(f"{where} is a text, which a template takes for true; expected true or false")


def _check_adapter(config: Config) -> None:
    """An adapter that is trained on keeps its form."""
    learner, adapter = config.learner, read_settings(config.model.source, ADAPTER)
    if not adapter or not learner.lora_rank:
        return
    what = f"model.path = {config.model.path!r} is an adapter with"
    merge = "learner.lora_rank = 0 to merge it and train all weights"
    plain = {"peft_type": "LORA", "bias": "none", **dict.fromkeys(LORA_VARIANTS)}
    for key, usual in plain.items():
        if (found := adapter.get(key)) and found != usual:
            raise ConfigError(f"{what} {key} = {found!r}, and only plain LoRA is trained on; set {merge}")
    if learner.lora_rank != adapter.get("r"):
        raise ConfigError(
            f"{what} rank {adapter.get('r')}, and learner.lora_rank = {learner.lora_rank}; expected the same, "
            f"or {merge}"
        )
    if learner.lora_alpha not in (LearnerSection().lora_alpha, adapter.get("lora_alpha")):
        raise ConfigError(
            f"{what} lora_alpha = {adapter.get('lora_alpha')}, which it keeps; leave out learner.lora_alpha = "
            f"{learner.lora_alpha:g}"
        )
    if learner.lora_alpha != adapter.get("lora_alpha"):
        log.warning("%s lora_alpha = %s, which holds in place of learner.lora_alpha", what, adapter.get("lora_alpha"))


def float16_suits(config: Config) -> bool:
    """Return whether the policy, and every other model that the learner loads, can be computed in float16."""
    return all(runs_in_float16(source) for source in models_of(config).values())


def check_float16(config: Config, key: str, source: str) -> None:
    """Raise ConfigError if the model of this key is to be computed in float16, and is known to overflow."""
    if config.model.dtype == "float16" and not runs_in_float16(source):
        raise ConfigError(
            f'model.dtype = "float16" is incompatible with {key} = {source!r}: models of the type '
            f'{text_settings(source)["model_type"]} overflow in it; expected "float32" or "bfloat16"'
        )


def needs_bfloat16_on_vllm(source: str) -> bool:
    return "linear_key_head_dim" in text_settings(source)


def _check_vllm(config: Config) -> None:
    if config.producer.uses_vllm and config.model.dtype == "float32" and needs_bfloat16_on_vllm(config.model.source):
        raise ConfigError(
            f'model.dtype = "float32" is incompatible with producer.engine = "{config.producer.engine}" for '
            f'model.path = {config.model.path!r}: vLLM computes its linear attention in "bfloat16" only'
        )


def runs_programs(config: Config) -> bool:
    """Return whether a verifier of the configuration runs programs in the sandbox."""
    return "code" in named_kinds(config)


def named_kinds(config: Config) -> set[str]:
    """Return the verifiers of the configuration and of its sets of prompts. Rows may name others."""
    sets = (*config.data.train_sets.values(), *config.data.heldout_sets.values())
    return {*used_kinds(config.verifier), *(own.verifier for own in sets)}


def _check_judge(config: Config) -> None:
    judge = config.verifier.judge
    used = "judge" in named_kinds(config) or (config.data.verifier_column and judge.url)
    for key in ("max_judge_calls", "max_judge_tokens"):
        if (limit := getattr(config.run, key)) and not used:
            raise ConfigError(
                f'run.{key} = {limit:.12g} would never end the run; expected the verifier "judge" with it'
            )
