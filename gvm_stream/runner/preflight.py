"""The one check by which `config`, `doctor`, `init` and `run` refuse an invalid run, before a process starts.

It applies the rules of `config/rules/table.py`, and then tries the rewards and the parts of producer and learner.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from gvm_stream.common.gpu_info import check_driver
from gvm_stream.config import Config
from gvm_stream.config.rules import refuse, table
from gvm_stream.config.rules.rewards import named_kinds
from gvm_stream.config.verifier import functions_of
from gvm_stream.errors import ConfigError, ModelError
from gvm_stream.methods import check_user_classes, load_methods, models_of
from gvm_stream.methods.whole_groups import group_problem
from gvm_stream.models.files import is_adapter, text_settings
from gvm_stream.tasks.environments.tools.check import check_tools

if TYPE_CHECKING:
    from transformers import PreTrainedModel

log = logging.getLogger(__name__)

TESTED = {
    *("llama", "mistral", "qwen2", "qwen3", "qwen3_moe", "qwen3_5_text", "qwen3_next", "gemma2", "gemma3_text"),
    *("granite", "phi", "phi3", "olmo2", "lfm2", "gpt_oss"),
}
"""Types of the text models in docs/compatibility.md."""


def preflight(config: Config, *, learner_only: bool = False) -> None:
    """Raise ConfigError if settings and models conflict, and warn of keys without effect. A learner's
    machine need not have the user's policy, verifier and engine."""
    if config.learner.device != "cpu" or (config.producer.may_use_gpu and not learner_only):
        check_driver()
    refuse(table.before_start(config))
    if config.learner.weights_dir not in ("", "auto"):
        from gvm_stream.stream.weights.host_cache import check_root

        check_root(config.learner.weights_dir, "learner.weights_dir")
    try:
        refuse(table.with_models(config, models_of(config)))
        if not learner_only:
            check_user_classes(config)
            _try_rewards(config)
            _try_producer(config)
        _try_learner(config)
    except ModelError as error:
        raise ConfigError(error.args[0]) from error
    for sentence in table.warnings(config):
        log.warning("%s", sentence)


def _try_rewards(config: Config) -> None:
    verifier, kinds = config.verifier, set() if config.environment.id else named_kinds(config)
    comparing = ["judge"] if "judge" in kinds and verifier.judge.mode == "rank" else []
    if "python" in kinds and verifier.group is True:
        comparing += functions_of(verifier)
    if problem := group_problem(config, comparing):
        raise ConfigError(problem)
    if "reward_model" in kinds:
        from gvm_stream.runner.gpus.reward_models import cpu_warnings
        from gvm_stream.verify.parts.classifier import check_reward_models

        for sentence in check_reward_models(verifier.reward_model) + cpu_warnings(config):
            log.warning("%s", sentence)


def _try_producer(config: Config) -> None:
    """Load the user's tools, verifier and engine."""
    check_tools(config)
    if ":" in config.verifier.kind:
        from gvm_stream.verify.python_and_http import own_verifier

        own_verifier(config.verifier)
    if ":" in config.producer.engine:
        from gvm_stream.producers.engines.base import own_engine

        own_engine(config.producer.engine, images=config.data.images)


def _try_learner(config: Config) -> None:
    learner, methods = config.learner, load_methods(config, "all")
    if learner.split_groups and methods.first_pass:
        raise ConfigError(
            f'learner.split_groups = true is incompatible with learner.advantage = "{learner.advantage}" '
            f'and learner.loss = "{learner.loss}", which compare a whole group in each step; expected false'
        )
    for method in methods.learner:
        method.validate_models(partial(_skeleton, config.model.source))
    has_parts = learner.lora_rank or ":" in learner.optimizer or learner.attention == "sdpa"
    for key, source in models_of(config).items():
        kind = text_settings(source).get("model_type")
        in_doubt = (key == "model.path" and has_parts) or kind not in TESTED or is_adapter(source)
        if kind and in_doubt:  # importing torch takes seconds
            _assemble(config, key, source)


def _skeleton(source: str) -> PreTrainedModel | None:
    from gvm_stream.models.loading import load_skeleton

    return load_skeleton(source, "model.path") if text_settings(source).get("model_type") else None


def _assemble(config: Config, key: str, source: str) -> None:
    """Put the learner's parts on a model without weights. Each raises what it would raise in the learner."""
    from gvm_stream.learner.lora import add_adapter
    from gvm_stream.learner.optimizers.imported import check_imported
    from gvm_stream.models.adapters import load_adapter
    from gvm_stream.models.kernels import set_attention
    from gvm_stream.models.lm_head import head_problem
    from gvm_stream.models.loading import load_skeleton
    from gvm_stream.models.lora_targets import check_same_targets
    from gvm_stream.stream.weights.causal_lm import batching_problem

    model, learner, policy = load_skeleton(source, key), config.learner, key == "model.path"
    if text_settings(source)["model_type"] not in TESTED:
        with suppress(RuntimeError):  # some models compute nothing without weights; the learner tries with them
            if problem := head_problem(model):
                raise ConfigError(f"{key} = {source!r} ({type(model).__name__}) {problem}")
    if policy and config.producer.engine == "transformers" and (problem := batching_problem(model)):
        raise ConfigError(f"{key} = {source!r}: {problem}")
    if learner.attention == "sdpa":  # whether the others can be had shows on the learner's machine only
        set_attention(model, learner.attention)
    if policy and ":" in learner.optimizer:
        check_imported(learner)
    if policy and learner.lora_rank:
        add_adapter(model, learner, source if is_adapter(source) else None)
        if is_adapter(source):
            check_same_targets(model, learner.lora_targets, source)
    elif is_adapter(source):
        load_adapter(model, source)
