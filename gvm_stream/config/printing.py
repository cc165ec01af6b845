"""Prints a configuration, or one of its values, as TOML."""

from __future__ import annotations

import ast
import inspect
import math
from collections.abc import Mapping
from functools import cache
from itertools import pairwise
from typing import Any, get_type_hints

import msgspec

from gvm_stream.config import Config
from gvm_stream.config.dotted_keys import entry_type
from gvm_stream.errors import plain

MAX_QUOTED = 200
"""Greatest number of characters of a key or value that a message repeats."""


def shortened(text: str) -> str:
    return text if len(text) <= MAX_QUOTED else f"{text[: MAX_QUOTED // 2]} ... {text[-MAX_QUOTED // 2 :]}"


def documented(config: Config, origins: Mapping[str, str] | None = None) -> str:
    """Return the configuration as TOML, with the meaning of every key in a comment, and its origin unless that is
    the default."""
    lines: list[str] = []
    _document(config, "", lines, origins or {})
    return "\n".join(lines).lstrip("\n") + "\n"


@cache
def meanings_of(section: type[msgspec.Struct]) -> dict[str, str]:
    """Return the docstring of each key of a section, in one line. Python keeps these only in the source."""
    found = {}
    for kind in (kind for kind in reversed(section.__mro__) if kind.__module__.startswith("gvm_stream.")):
        definition: Any = ast.parse(inspect.getsource(kind)).body[0]
        for pair in pairwise(definition.body):
            match pair:
                case ast.AnnAssign(ast.Name(name)), ast.Expr(ast.Constant(str(docstring))):
                    found[name] = " ".join(docstring.split())
    return found


def _document(section: Any, name: str, lines: list[str], origins: Mapping[str, str]) -> None:  # noqa: ANN401
    kind: type = type(section)
    hints, meanings = get_type_hints(kind), meanings_of(kind)
    inside: list[tuple[str, Any]] = []
    if name:
        lines += ["", f"[{name}]"]
    for field in msgspec.structs.fields(kind):
        value = getattr(section, field.name)
        entries = value if isinstance(value, dict) and entry_type(hints[field.name]) else {}
        if isinstance(value, msgspec.Struct) or entries:
            inner = f"{name}.{field.name}".lstrip(".")
            inside += [(f"{inner}.{entry}", one) for entry, one in entries.items()] or [(inner, value)]
            continue
        lines.append(f"# {meanings[field.name]}")
        key = f"{name}.{field.name}"
        for one in [key, *(f"{key}.{option}" for option in value)] if isinstance(value, dict) else [key]:
            if (origin := origins.get(one, "default")) != "default":
                lines.append(f"# {plain(one.removeprefix(name)[1:])} is from the {origin}")
        lines.append(f"{field.name} = {toml_value(value)}")
    for key, value in inside:
        _document(value, key, lines, origins)


def toml_value(value: Any, *, short: bool = False) -> str:  # noqa: ANN401
    """Return a value as TOML writes it, or as a message quotes it if it is to be `short`."""
    if short:
        return shortened(toml_value(value))
    if isinstance(value, dict):
        return "{" + ", ".join(f"{toml_value(k)} = {toml_value(v)}" for k, v in value.items()) + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(toml_value(v) for v in value) + "]"
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    return plain(msgspec.json.encode(value).decode())
