"""Settings that conflict with `data.images` or require it."""

from __future__ import annotations

from importlib.util import find_spec
from operator import attrgetter

from gvm_stream.config import Config
from gvm_stream.config.printing import toml_value
from gvm_stream.dependencies.installed import install_advice
from gvm_stream.errors import ConfigError
from gvm_stream.models.files import base_of, read_settings
from gvm_stream.models.vision.processor import MODEL_TYPES

IMAGE_KEYS = ("data.image_column", "data.image_urls", "data.processor_kwargs", "learner.train_vision_encoder")


def model_type(source: str) -> str:
    return str(read_settings(base_of(source), "config.json").get("model_type", ""))


def takes_images(source: str) -> bool:
    return model_type(source) in MODEL_TYPES


def check_images(config: Config) -> None:
    def setting(key: str) -> str:
        return f"{key} = {toml_value(attrgetter(key)(config), short=True)}"

    data = config.data
    if not data.images:
        for key in IMAGE_KEYS:
            if attrgetter(key)(config):
                raise ConfigError(f"{setting(key)} would have no effect; expected data.images = true with it")
        return
    for key, refused, reason in (
        ("environment.id", config.environment.id, "whose tasks are text"),
        ("data.source", data.source == "reasoning_gym", "whose tasks are text"),
        ("data.format", data.format == "raw", 'since the chat template places the images; expected "chat"'),
    ):
        if refused:
            raise ConfigError(f"data.images = true is incompatible with {setting(key)}, {reason}")
    if (kind := model_type(config.model.source)) and kind not in MODEL_TYPES:
        raise ConfigError(
            f"data.images = true, and {setting('model.path')} is of the type {kind}; expected one of "
            f"{', '.join(MODEL_TYPES)}"
        )
    if not find_spec("PIL"):
        raise ConfigError(f"data.images = true needs an optional package: {install_advice('images')}")
