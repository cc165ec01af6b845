"""Limits on the size and nesting of a configuration, and the reading of TOML within them."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Callable
from typing import Any

from gvm_stream.config.printing import shortened
from gvm_stream.errors import ConfigError

MAX_BYTES = 2 << 20
"""Greatest size of a configuration: of its file, of an override, and of the config.json that a run makes of them."""
MAX_DEPTH = 32
"""Greatest nesting of tables and lists."""
TOO_DEEP = f"is nested more than {MAX_DEPTH} levels deep, the most that is read"
DEEP_KEY = re.compile(
    r"""(?:^|[\[{,])[ \t]*+(?:(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+\.[ \t]*+)""" + f"{{{MAX_DEPTH}}}",
    re.MULTILINE,
)
"""A dotted key of TOML with too many parts. Time and memory of tomllib grow with the square of their number."""


def from_toml(text: str) -> dict[str, Any]:
    if DEEP_KEY.search(text):
        raise RecursionError
    return tomllib.loads(text)


def check_limits(value: object, names: tuple[object, ...], place: Callable[[str], str]) -> None:
    """Raise ConfigError if `value`, which stands under `names`, is nested too deeply or has too large a number."""
    deep = len(names) > MAX_DEPTH
    if deep or (isinstance(value, int) and not -(2**63) <= value < 2**64):
        key = shortened(".".join(name for name in names[:3] if isinstance(name, str)))
        raise ConfigError(f"{key} {place(key)} {TOO_DEEP if deep else 'has a whole number of more than 64 bits'}")
    members = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list | tuple) else ()
    for name, member in members:
        check_limits(member, (*names, name), place)
