"""Values that take the place of those in a configuration file, from the command line or from Python."""

from __future__ import annotations

import tomllib
from typing import Any

from gvm_stream.config.limits import MAX_BYTES, TOO_DEEP, check_limits, from_toml
from gvm_stream.config.printing import shortened
from gvm_stream.errors import ConfigError


def apply_override(raw: dict[str, Any], override: str) -> None:
    """Set "section.key=value" in a parsed file. Raise ConfigError if the override has another form."""
    key, equals, text = override.partition("=")
    key = key.removeprefix("--")
    if not equals or "." not in key:
        raise ConfigError(f"override {override!r} must look like --section.key=value")
    *sections, name = key.split(".")
    where = f"{shortened(key)} on the command line"
    if len(override) > MAX_BYTES:
        raise ConfigError(f"{where} is larger than {MAX_BYTES >> 20} MiB, the most that is read")
    try:
        value = from_toml(f"value = {text}")["value"]
    except tomllib.TOMLDecodeError:
        value = text
    except RecursionError:
        raise ConfigError(f"{where} {TOO_DEEP}") from None
    except ValueError:
        raise ConfigError(f"{where} has a whole number of more than 64 bits") from None
    check_limits(value, (*sections, name), lambda _: "on the command line")
    table = raw
    for section in sections:
        table = table.setdefault(section, {})
        if not isinstance(table, dict):
            raise ConfigError(f'override {override!r}: "{section}" is not a section')
    table[name] = value
