"""The choice of the renderer, which turns conversations into tokens."""

from __future__ import annotations

from typing import Any

from pydantic import TypeAdapter
from renderers import Renderer, RendererConfig, create_renderer
from renderers.base import MODEL_RENDERER_MAP

from gvm_stream.models.tokens import load_tokenizer
from gvm_stream.tasks.environments.messages import Setup
from gvm_stream.tasks.environments.template_renderer import END_TOKENS, ChatTemplateConfig, ChatTemplateRenderer

BY_TEMPLATE = "default"
"""The name of the renderer that goes by the chat template."""
OWN = "gvm_stream.tasks.environments.template_renderer:ChatTemplateRenderer"


def renderer_of(setup: Setup) -> tuple[str, dict[str, Any]]:
    """Return the model and the settings for `renderer_settings` and `make_renderer`."""
    name = setup.renderer.get("name", BY_TEMPLATE if setup.renderer else "auto")
    if "chat_template" in setup.template_kwargs:
        name = BY_TEMPLATE
    elif name == "auto":
        name = MODEL_RENDERER_MAP.get(setup.model, BY_TEMPLATE)
    settings = {**setup.template_kwargs, **setup.renderer, "name": name}
    if name == BY_TEMPLATE:
        settings[END_TOKENS] = list(setup.end_tokens)
    return setup.tokenizer or setup.model, settings


def renderer_settings(settings: dict[str, Any]) -> dict[str, Any]:
    """Return the settings from which `verifiers` makes the same renderer as `make_renderer`."""
    if settings["name"] == BY_TEMPLATE:
        return {**settings, "name": "custom", "import_path": OWN}
    return settings


def make_renderer(model: str, settings: dict[str, Any]) -> Renderer:
    tokenizer = load_tokenizer(model)  # that of the library cannot apply a chat template
    if settings["name"] == BY_TEMPLATE:
        return ChatTemplateRenderer(tokenizer, ChatTemplateConfig(**settings))
    return create_renderer(tokenizer, TypeAdapter(RendererConfig).validate_python(settings))
