"""Requirements of a run on 4-bit weights."""

from __future__ import annotations

import logging
from importlib.util import find_spec

from gvm_stream.config import Config
from gvm_stream.dependencies.installed import install_advice
from gvm_stream.errors import ConfigError
from gvm_stream.models.files import text_settings
from gvm_stream.models.quantization import stored_quantization, trained_on

log = logging.getLogger(__name__)

EXPERT_COUNTS = ("num_experts", "num_local_experts", "n_routed_experts")


def check_quantization(config: Config, models: dict[str, str]) -> None:
    """`models` are the sources of the models that the learner loads, by their keys."""
    model = config.model
    stored = {key: stored_quantization(source, key) for key, source in models.items()}
    causes = [f'model.quantization = "{model.quantization}"'] if model.quantization else []
    causes += [f"{key} = {models[key]!r}, which is quantised," for key, found in stored.items() if found]
    if causes and find_spec("bitsandbytes") is None:
        raise ConfigError(f"{causes[0]} needs bitsandbytes, which is not installed: {install_advice('qlora')}")
    if (before := trained_on(model.source)[0]) not in ("", model.quantized):
        log.warning(
            'model.path = %r is an adapter that was trained with model.quantization = "%s"; without that setting it '
            "lies on other weights, and may do worse",
            *(model.path, before),
        )
    if not model.quantized:
        return
    if model.quantization not in ("", model.quantized):
        raise ConfigError(
            f'{causes[0]}, and model.path = {model.path!r} is stored in "{model.quantized}"; expected the same, or '
            "leave the key out"
        )
    if not config.learner.lora_rank:
        raise ConfigError(
            f"{causes[0]} has frozen weights, and learner.lora_rank = 0 trains all weights; expected a rank such as 16"
        )
    if any(map(text_settings(model.source).get, EXPERT_COUNTS)):
        log.warning("%s saves little memory in this model: bitsandbytes does not quantise experts", causes[0])
