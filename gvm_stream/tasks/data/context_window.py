"""Reads the context window and the vocabulary size of a model from its files, without its weights."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import TYPE_CHECKING

import numpy as np

from gvm_stream.config import Config
from gvm_stream.config.rules import refuse
from gvm_stream.config.rules.model import room
from gvm_stream.errors import ModelError
from gvm_stream.models.files import base_of, max_positions, split_revision, text_settings
from gvm_stream.models.tokens import end_token_ids as end_token_ids
from gvm_stream.tasks.data.prompts import Prompt

if TYPE_CHECKING:
    from transformers import PreTrainedConfig


def require_room(config: Config) -> None:
    """Raise ConfigError if the longest prompt and the longest response together exceed the model's context window."""
    refuse(room(config, context_window(config)))


def context_window(config: Config) -> int | None:
    """Return how many tokens the engine can use with the model, or None if there is no limit or only vLLM knows it."""
    model = _text_config(config.model.source)
    return None if model is None or "hf_overrides" in config.producer.engine_options else max_positions(model.to_dict())


def require_embeddings(config: Config, prompts: Sequence[Prompt]) -> None:
    """Raise ModelError if a prompt has a token that the tokenizer knows but the model does not."""
    size = getattr(_text_config(config.model.source), "vocab_size", None)
    if size is None or np.frombuffer(b"".join(prompt.tokens for prompt in prompts), "<i4").max(initial=0) < size:
        return
    for prompt in prompts:
        if (largest := int(np.frombuffer(prompt.tokens, "<i4").max(initial=0))) >= size:
            raise ModelError(
                f"the tokenizer of model.path = {config.model.path!r} makes the token {largest} for {prompt.id}, but "
                f"the model knows only the tokens below {size}"
            )


def forget_models() -> None:
    """Have later calls read the files of models again."""
    _text_config.cache_clear()


@cache
def _text_config(model_path: str) -> PreTrainedConfig | None:
    from transformers import AutoConfig

    if not text_settings(model_path):
        return None
    name, revision = split_revision(base_of(model_path))
    try:
        config: PreTrainedConfig = AutoConfig.from_pretrained(name, revision=revision).get_text_config(decoder=True)
    except (OSError, ValueError, KeyError) as error:
        reason = str(error).splitlines()[0]
        raise ModelError(f"config.json of model.path = {model_path!r} cannot be used: {reason}") from error
    return config
