"""Rules about the models: their revisions, files, precision, context window and adapters. No weights are read."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from importlib.util import find_spec
from pathlib import Path

from gvm_stream.config import Config, LearnerSection
from gvm_stream.dependencies.installed import install_advice
from gvm_stream.models.dtypes import runs_in_float16
from gvm_stream.models.files import ADAPTER, holder_of, read_settings, small_files, split_revision, text_settings
from gvm_stream.models.quantization import stored_quantization, trained_on

log = logging.getLogger(__name__)

EXPERT_COUNTS = ("num_experts", "num_local_experts", "n_routed_experts")
LORA_VARIANTS = ("use_dora", "use_qalora", "lora_bias", "modules_to_save", "trainable_token_indices")
"""Settings of peft with which an adapter is more than two factors for each matrix."""


def revisions(config: Config) -> Iterator[str]:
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
            yield f'{key} = "{revision}" is for a name on the hub, and {of} = "{name}" is none'


def quantization(config: Config, models: Mapping[str, str]) -> Iterator[str]:
    model = config.model
    stored = {key: stored_quantization(source, key) for key, source in models.items()}
    causes = [f'model.quantization = "{model.quantization}"'] if model.quantization else []
    causes += [f"{key} = {models[key]!r}, which is quantised," for key, found in stored.items() if found]
    if causes and find_spec("bitsandbytes") is None:
        yield f"{causes[0]} needs bitsandbytes, which is not installed: {install_advice('qlora')}"
    if (before := trained_on(model.source)[0]) not in ("", model.quantized):
        log.warning(
            'model.path = %r is an adapter that was trained with model.quantization = "%s"; without that setting it '
            "lies on other weights, and may do worse",
            *(model.path, before),
        )
    if not model.quantized:
        return
    if model.quantization not in ("", model.quantized):
        yield (
            f'{causes[0]}, and model.path = {model.path!r} is stored in "{model.quantized}"; expected the same, or '
            "leave the key out"
        )
    if not config.learner.lora_rank:
        yield (
            f"{causes[0]} has frozen weights, and learner.lora_rank = 0 trains all weights; expected a rank such as 16"
        )
    if any(map(text_settings(model.source).get, EXPERT_COUNTS)):
        log.warning("%s saves little memory in this model: bitsandbytes does not quantise experts", causes[0])


def files(key: str, source: str) -> Iterator[str]:
    name, revision = split_revision(source)
    if revision and not small_files(source).is_dir() and small_files(name).is_dir():
        pin = "model.revision" if key == "model.path" else f"{key}_revision"
        yield f'{pin} = "{revision}" was not found; expected a commit, tag or branch of {name}'
    adapter = read_settings(source, ADAPTER)
    if odd := next(filter(adapter.get, ("alora_invocation_tokens", "num_virtual_tokens", "layer_replication")), ""):
        yield f"{key} = {source!r} is an adapter with {odd}; expected one that can be merged into weights"
    ends = read_settings(holder_of(source, "generation_config.json"), "generation_config.json").get("eos_token_id")
    if not all(isinstance(token, int | None) for token in (ends if isinstance(ends, list) else [ends])):
        yield f"generation_config.json of {key} = {source!r} has eos_token_id = {ends!r}; expected numbers of tokens"


def float16(config: Config, key: str, source: str) -> Iterator[str]:
    """A model that is known to overflow in float16 must not be computed in it."""
    if config.model.dtype == "float16" and not runs_in_float16(source):
        yield (
            f'model.dtype = "float16" is incompatible with {key} = {source!r}: models of the type '
            f'{text_settings(source)["model_type"]} overflow in it; expected "float32" or "bfloat16"'
        )


def room(config: Config, window: int | None) -> Iterator[str]:
    """The longest prompt and the longest response together must fit the context window of the model."""
    key = "eval" if config.eval.max_tokens > config.sampling.max_tokens else "sampling"
    prompt, response = config.data.max_prompt_tokens, getattr(config, key).max_tokens
    if window is not None and prompt + response > window and "hf_overrides" not in config.producer.engine_options:
        yield (
            f"data.max_prompt_tokens = {prompt} and {key}.max_tokens = {response} make {prompt + response} tokens, "
            f"but the context window of model.path = {config.model.path!r} has {window}"
        )


def attention(config: Config) -> Iterator[str]:
    if config.learner.attention.startswith("flash") and config.model.dtype == "float32":
        yield f'learner.attention = "{config.learner.attention}" needs model.dtype = "bfloat16" or "float16"'


def adapter(config: Config) -> Iterator[str]:
    """An adapter that is trained on keeps its form."""
    learner, adapter = config.learner, read_settings(config.model.source, ADAPTER)
    if not adapter or not learner.lora_rank:
        return
    what = f"model.path = {config.model.path!r} is an adapter with"
    merge = "learner.lora_rank = 0 to merge it and train all weights"
    plain = {"peft_type": "LORA", "bias": "none", **dict.fromkeys(LORA_VARIANTS)}
    for key, usual in plain.items():
        if (found := adapter.get(key)) and found != usual:
            yield f"{what} {key} = {found!r}, and only plain LoRA is trained on; set {merge}"
    if learner.lora_rank != adapter.get("r"):
        yield (
            f"{what} rank {adapter.get('r')}, and learner.lora_rank = {learner.lora_rank}; expected the same, "
            f"or {merge}"
        )
    if learner.lora_alpha not in (LearnerSection().lora_alpha, adapter.get("lora_alpha")):
        yield (
            f"{what} lora_alpha = {adapter.get('lora_alpha')}, which it keeps; leave out learner.lora_alpha = "
            f"{learner.lora_alpha:g}"
        )
    if learner.lora_alpha != adapter.get("lora_alpha"):
        log.warning("%s lora_alpha = %s, which holds in place of learner.lora_alpha", what, adapter.get("lora_alpha"))
