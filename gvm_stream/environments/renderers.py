"""The choice of the renderer, which turns conversations into tokens."""

from __future__ import annotations

from typing import Any

from renderers import Renderer, create_renderer
from renderers.base import MODEL_RENDERER_MAP, load_tokenizer
from renderers.configs import DefaultRendererConfig

from gvm_stream.environments.messages import Setup
from gvm_stream.environments.template import END_TOKENS, ChatTemplateRenderer

OWN = "gvm_stream.environments.template:ChatTemplateRenderer"


def by_template(model: str, given: dict[str, Any]) -> bool:
    """Return whether a model is rendered by its chat template: the library has no renderer, and the user names none."""
    return given.get("name", "default") == "default" and (bool(given) or model not in MODEL_RENDERER_MAP)


def renderer_of(setup: Setup) -> tuple[str, dict[str, Any]]:
    """Return the model and the settings for `renderer_settings` and `make_renderer`."""
    given = setup.renderer
    if "chat_template" in setup.template_kwargs or by_template(setup.model, given):
        given = {**given, "name": "default", END_TOKENS: list(setup.end_tokens)}
    elif given.get("name", "auto") == "auto":
        given = {**given, "name": MODEL_RENDERER_MAP.get(setup.model, "auto")}
    return setup.tokenizer or setup.model, {**setup.template_kwargs, **given}


def renderer_settings(model: str, given: dict[str, Any]) -> dict[str, Any]:
    """Return the settings of the renderer in the form of `renderers` from 0.1.12 on."""
    if by_template(model, given):
        return {**given, "name": "custom", "import_path": OWN}
    return given or {"name": "auto"}


def make_renderer(model: str, given: dict[str, Any]) -> Renderer:
    tokenizer = load_tokenizer(model)
    if by_template(model, given):
        return ChatTemplateRenderer(tokenizer, DefaultRendererConfig(**given))
    if not given:
        return create_renderer(tokenizer)
    from pydantic import TypeAdapter
    from renderers import RendererConfig

    return create_renderer(tokenizer, TypeAdapter(RendererConfig).validate_python(given))
