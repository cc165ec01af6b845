"""Loads a sequence classifier, or an adapter with its base model, and refuses one whose head is not the trained one."""

from __future__ import annotations

import functools
import re
import warnings
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from copy import deepcopy
from importlib.util import find_spec
from typing import Any

import torch
from safetensors import SafetensorError
from transformers import AutoConfig, AutoModelForSequenceClassification, AutoTokenizer

from gvm_stream.dependencies.installed import install_advice
from gvm_stream.errors import ConfigError, ModelError
from gvm_stream.models.adapters import PREFIX
from gvm_stream.models.files import base_of, holder_of, is_adapter, split_revision
from gvm_stream.models.loading import default_attention, first_line

NOT_LOADED = (OSError, ValueError, KeyError, RuntimeError, ImportError, AssertionError, SafetensorError, ModelError)
OWN_CODE = "expected a sequence classifier of transformers, or a function that calls the model"
_OUTPUT_LAYER = re.compile(r"(score|classifier|classification_head|logits_proj)(\.out_proj)?\.weight")


def refused(path: str, why: str) -> ConfigError:
    return ConfigError(f'the reward model "{path}" (verifier.reward_model.paths) {why}')


@functools.cache
def classifier_config(path: str) -> Any:  # noqa: ANN401
    """Return the configuration. Raise ConfigError if it is not that of a sequence classifier."""
    with _loading(path):
        name, revision = split_revision(holder_of(path, "config.json"))
        config = AutoConfig.from_pretrained(name, revision=revision, trust_remote_code=False)
        tensors = _adapter_tensors(path)
    if outputs := [len(tensor) for key, tensor in tensors.items() if _OUTPUT_LAYER.fullmatch(key)]:
        config.num_labels = outputs[0]
    elif config.architectures and not config.architectures[0].endswith("ForSequenceClassification"):
        if tensors:
            raise refused(path, 'is an adapter without a head; expected one trained with task_type="SEQ_CLS"')
        raise refused(path, f"is a {config.architectures[0]}; {OWN_CODE}")
    return config


def classifier_tokenizer(path: str) -> Any:  # noqa: ANN401
    with _loading(path):
        name, revision = split_revision(holder_of(path, "tokenizer_config.json"))
        tokenizer = AutoTokenizer.from_pretrained(name, revision=revision, trust_remote_code=False)
    if len(tokenizer) <= len(tokenizer.added_tokens_decoder) + 1:  # transformers makes an empty one without files
        raise refused(path, "has no tokenizer; expected its files there, or it in reward_processing_classes")
    return tokenizer


def load_classifier(path: str, dtype: torch.dtype | str = "auto", device: str = "cpu") -> Any:  # noqa: ANN401
    """Return the model with its adapter. Raise ConfigError if its files lack weights, or are those of another head."""
    config = deepcopy(classifier_config(path))
    quantised = bool(getattr(config, "quantization_config", None))
    with _loading(path, f" on {device}"):
        name, revision = split_revision(base_of(path))
        tensors = _adapter_tensors(path)
        model, found = AutoModelForSequenceClassification.from_pretrained(
            name,
            revision=revision,
            use_kernels=False,
            config=config,
            dtype=dtype,
            device_map=device if quantised else None,
            attn_implementation=default_attention(config),
            ignore_mismatched_sizes=bool(tensors),
            trust_remote_code=False,
            output_loading_info=True,
        )
        if missing := {*found["missing_keys"], *(key for key, *_ in found["mismatched_keys"])} - tensors.keys():
            raise refused(path, f"lacks {min(missing)}; expected a trained sequence classifier")
        _require_same_head(path, model, found["unexpected_keys"])
        model = _with_adapter(model, path, tensors) if tensors else model
        return (model if quantised else model.to(device)).eval()


def _require_same_head(path: str, model: Any, unused: Collection[str]) -> None:  # noqa: ANN401
    head = tuple(f"{name}." for name, module in model.named_children() if module is not model.base_model)
    if others := [key for key in unused if key.startswith(head)]:
        raise refused(path, f"has {min(others)}, which the head of a {type(model).__name__} lacks; {OWN_CODE}")


def _adapter_tensors(path: str) -> dict[str, torch.Tensor]:
    """Return the tensors of an adapter by their names in the base model; none for a whole model."""
    if not is_adapter(path):
        return {}
    if find_spec("peft") is None:
        raise refused(path, f"is an adapter and needs peft, which is not installed: {install_advice('lora')}")
    import peft

    name, revision = split_revision(path)
    tensors = peft.load_peft_weights(name, device="cpu", revision=revision)
    return {key.removeprefix(PREFIX).replace(".base_layer", ""): tensor for key, tensor in tensors.items()}


def _with_adapter(model: Any, path: str, tensors: dict[str, torch.Tensor]) -> Any:  # noqa: ANN401
    """The adapter is not merged, which would round it in 16 bits or fewer."""
    import peft

    embedding = next(key for key, module in model.named_modules() if module is model.get_input_embeddings())
    if (grown := tensors.get(f"{embedding}.weight")) is not None:  # a padding token is often added for training
        model.resize_token_embeddings(len(grown), mean_resizing=False)
    name, revision = split_revision(path)
    with warnings.catch_warnings(record=True, action="always") as said:
        model = peft.PeftModel.from_pretrained(model, name, revision=revision, torch_device="cpu")
    if any("missing adapter keys" in str(warning.message) for warning in said):
        raise refused(path, f"lacks tensors for its base model {base_of(path)}; expected the one it was trained on")
    return model


@contextmanager
def _loading(path: str, where: str = "") -> Iterator[None]:
    try:
        yield
    except ConfigError:
        raise
    except NOT_LOADED as error:
        if "trust_remote_code" in str(error):
            raise refused(path, f"needs code of its own; {OWN_CODE}") from error
        raise refused(path, f"cannot be loaded{where}: {first_line(error)}") from error
