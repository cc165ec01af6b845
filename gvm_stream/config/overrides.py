"""Values that take the place of those in a configuration file, from the command line or from Python."""

from __future__ import annotations

import copy
import json
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from os import PathLike, fspath
from typing import Any

import msgspec

from gvm_stream.config.limits import MAX_BYTES, TOO_DEEP, check_limits, from_toml
from gvm_stream.config.printing import shortened
from gvm_stream.config.wording import COMMAND_LINE, PYTHON_DICT, Wording
from gvm_stream.errors import ConfigError


@dataclass(frozen=True)
class Overrides:
    values: Mapping[str, object]
    """Values of JSON types by dotted key. They are applied in their order."""
    wording: Wording
    """Wording of messages about the overrides."""

    @classmethod
    def of(cls, given: AnyOverrides) -> Overrides:
        """Take a dict by dotted keys, or parse texts of the form "section.key=value". Raise ConfigError for others."""
        if isinstance(given, Overrides):
            return given
        if isinstance(given, Mapping):
            if wrong := [key for key in given if "." not in str(key)]:
                raise ConfigError(f"override {wrong[0]!r} must look like section.key")
            return cls({key: json_value(key, value) for key, value in given.items()}, PYTHON_DICT)
        values: dict[str, object] = {}
        for key, value in map(_parse, given):
            values.pop(key, None)  # a repeated key also wins over a whole table that was given between
            values[key] = value
        return cls(values, COMMAND_LINE)

    def apply(self, raw: dict[str, Any]) -> dict[str, Any]:
        """Set the values in a parsed file, and return it. Raise ConfigError if one is beyond the limits of a file."""
        for key, value in self.values.items():
            *sections, name = key.split(".")
            check_limits(value, (*sections, name), lambda _: self.wording.place)
            table = raw
            for section in sections:
                table = table.setdefault(section, {})
                if not isinstance(table, dict):
                    raise ConfigError(f'{shortened(key)} {self.wording.place}: "{section}" is not a section')
            table[name] = copy.deepcopy(value)
        return raw

    def place(self, key: str, file: str) -> str:
        """Say where the value of a key stands: among the overrides, or in `file`."""
        key = f"{key.partition('[')[0]}."
        given = any(key.startswith(f"{name}.") or f"{name}.".startswith(key) for name in self.values)
        return self.wording.place_for(file) if given else f"in {file}"


AnyOverrides = Overrides | Mapping[str, object] | Sequence[str]


def apply_override(raw: dict[str, Any], override: str) -> None:
    """Set "section.key=value" in a parsed file. Raise ConfigError if the override has another form."""
    Overrides.of([override]).apply(raw)


def json_value(key: str, value: object) -> object:
    """Return the value of a key in JSON types, also for paths and arrays. Raise ConfigError if TOML cannot hold it."""
    try:
        found = json.loads(json.dumps(msgspec.to_builtins(value, enc_hook=_builtin)))
        if not _has_none(found):
            return found
        expected = "a value without None, which a configuration cannot hold"
    except RecursionError:
        raise ConfigError(f"{key} {TOO_DEEP}") from None
    except (AttributeError, TypeError):
        expected = "a text, a number, a list or a dict"
    raise ConfigError(f"{key} = {shortened(repr(value))}: expected {expected}")


def _builtin(value: Any) -> object:  # noqa: ANN401
    return fspath(value) if isinstance(value, PathLike) else value.tolist()


def _has_none(value: object) -> bool:
    members = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    return value is None or any(map(_has_none, members))


def _parse(override: str) -> tuple[str, object]:
    key, equals, text = override.partition("=")
    key = key.removeprefix("--")
    if not equals or "." not in key:
        raise ConfigError(f"override {override!r} must look like --section.key=value")
    where = f"{shortened(key)} {COMMAND_LINE.place}"
    if len(override) > MAX_BYTES:
        raise ConfigError(f"{where} is larger than {MAX_BYTES >> 20} MiB, the most that is read")
    try:
        return key, from_toml(f"value = {text}")["value"]
    except tomllib.TOMLDecodeError:
        return key, text
    except RecursionError:
        raise ConfigError(f"{where} {TOO_DEEP}") from None
    except ValueError:
        raise ConfigError(f"{where} has a whole number of more than 64 bits") from None
