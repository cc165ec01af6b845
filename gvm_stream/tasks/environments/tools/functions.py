"""Loads the functions of `environment.tools`, and describes them for the chat template."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from typing import Any

from msgspec.structs import replace

from gvm_stream.common.user_code import NotImportable, import_path
from gvm_stream.config import Config, DataSection
from gvm_stream.errors import ConfigError

Tool = Callable[..., object]
Schema = dict[str, Any]


def load_tools(paths: Iterable[str]) -> dict[str, Tool]:
    """Return the functions by the names under which the model calls them. Raise ConfigError."""
    tools: dict[str, Tool] = {}
    for path in paths:
        try:
            tool = import_path(path)
        except NotImportable as error:
            raise ConfigError(f"environment.tools has {path!r}, which cannot be imported: {error}") from error
        name = getattr(tool, "__name__", "")
        if not callable(tool) or not name.isidentifier():
            raise ConfigError(f"environment.tools has {path!r}, a {type(tool).__name__}; expected a named function")
        if name in tools:
            raise ConfigError(f"environment.tools has two functions named {name!r}; expected different names")
        tools[name] = tool
    return tools


def schema_of(name: str, tool: Tool) -> Schema:
    """Return the JSON schema of a tool. Raise ConfigError if it has none, or if the model could not call it."""
    from transformers.utils.chat_template_utils import get_json_schema

    where = f"environment.tools has {name!r}"
    try:
        schema: Schema = get_json_schema(tool)
    except Exception as error:  # evaluating a type hint may raise anything
        raise ConfigError(
            f"{where}, which cannot be described to the model ({error}); expected type hints, and a docstring with "
            "every parameter under `Args:`"
        ) from error
    if inspect.isgeneratorfunction(tool) or inspect.isasyncgenfunction(tool):
        raise ConfigError(f"{where}, a generator; expected a function that returns its result")
    for one in inspect.signature(tool).parameters.values():
        if one.kind in (one.POSITIONAL_ONLY, one.VAR_POSITIONAL):
            raise ConfigError(f"{where}, which takes {one.name!r} by position only; expected named parameters")
    return schema


def tool_schemas(paths: Iterable[str]) -> list[Schema]:
    return [schema_of(name, tool) for name, tool in load_tools(paths).items()]


def data_with_tools(config: Config) -> DataSection:
    """Return [data] with the schemas of the tools, if there are any, as a variable of the chat template."""
    if not config.environment.tools:
        return config.data
    variables = config.data.chat_template_kwargs | {"tools": tool_schemas(config.environment.tools)}
    return replace(config.data, chat_template_kwargs=variables)
