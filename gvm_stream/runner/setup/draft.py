"""A configuration in the making: keys that are decided one after the other, each with the reason for its value."""

from __future__ import annotations

import copy
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec

from gvm_stream.config import Config
from gvm_stream.config.credentials import referenced
from gvm_stream.config.dotted_keys import dotted, nested
from gvm_stream.config.file import parse_config, resolve_tables
from gvm_stream.config.overrides import AnyOverrides, Overrides
from gvm_stream.config.printing import toml_value
from gvm_stream.errors import plain

LONGEST_LINE = 110
"""Maximum length of a line with its reason; a longer reason goes above the line."""


class Draft:
    def __init__(self, name: str, overrides: AnyOverrides) -> None:
        """`name` is the file that is to be written. The values of `overrides` are final."""
        self._name, self._overrides = name, Overrides.of(overrides)
        self.wording = self._overrides.wording
        self._lines: dict[str, tuple[object, str]] = {}
        self.notes: list[str] = []
        """Notices for the user, such as the columns that are not used."""
        self.forecast: list[str] = []
        """Sentences on time and disk space for the file. A run prints its own."""
        for key, value in _leaves(referenced(self._overrides.apply({})), ""):
            self._lines[key] = (value, self.wording.given)
        self.fixed = frozenset(self._lines)
        """The keys that were given."""

    def __contains__(self, key: str) -> bool:
        return any(known == key or known.startswith(f"{key}.") for known in self._lines)

    def given(self, key: str) -> object:
        """Return the value that a key has so far; an empty string if it has none."""
        return self._lines.get(key, ("", ""))[0]

    def values(self) -> dict[str, Any]:
        """Return the dotted keys so far. A table of options is one value."""
        return dotted(self._tables())

    def count(self, key: str) -> int:
        """Return the number of entries that a table has so far."""
        value = self.given(key)
        return len(value) if isinstance(value, dict) else sum(known.startswith(f"{key}.") for known in self._lines)

    def decide(self, key: str, value: object, reason: str) -> None:
        """Set a key, unless it was given."""
        self._lines[key] = self._lines.pop(key, (value, reason))  # last, because that is the order of the file

    def revise(self, key: str, value: object, reason: str) -> None:
        """Change a key that was decided on before more was known."""
        self._lines[key] = (value, reason)

    @contextmanager
    def without(self, key: str) -> Iterator[None]:
        """Inside the `with` block, decide as if a key had not been given."""
        given = self._lines.pop(key, None)
        yield
        if given:
            self._lines[key] = given

    def config(self) -> Config:
        """Return the configuration as decided so far. Raise ConfigError if something is wrong."""
        return parse_config(self._tables(), self._name, self._overrides)

    def final_config(self, overrides: AnyOverrides = ()) -> Config:
        """Return what `load_config` makes of the file, with absolute paths and the text of the chat template."""
        return resolve_tables(copy.deepcopy(self._tables()), Path(self._name), Overrides.of(overrides)).config

    def _tables(self) -> dict[str, Any]:
        return nested({key: value for key, (value, _) in self._lines.items()})

    def text(self) -> str:
        """Return the content of the file."""
        parts = [
            f"# Written by `gvm-stream init`. `gvm-stream doctor {self._name}` checks it, and\n"
            f"# `gvm-stream run {self._name}` starts it; `gvm-stream config {self._name}` prints every key there is.\n"
        ]
        if notes := self.forecast + self.notes:
            parts.append("".join(f"# {plain(note)}\n" for note in notes))
        for section in msgspec.structs.fields(Config):
            start = f"{section.name}."
            lines = [
                _line(key.removeprefix(start), value, plain(reason))
                for key, (value, reason) in self._lines.items()
                if key.startswith(start)
            ]
            if lines:
                parts.append("\n".join([f"[{section.name}]", *lines, ""]))
        return "\n".join(parts)


def _leaves(value: Any, key: str) -> Iterator[tuple[str, object]]:  # noqa: ANN401
    """Yield dotted keys and their values. A table with names such as `file.py:function` stays whole."""
    if not isinstance(value, dict) or (key and not all(re.fullmatch(r"[\w-]+", name, re.ASCII) for name in value)):
        yield key, value
        return
    for name, member in value.items():
        yield from _leaves(member, f"{key}.{name}".lstrip("."))


def _line(key: str, value: object, reason: str) -> str:
    setting = f"{key} = {toml_value(value)}"
    line = f"{setting} # {reason}"
    return line if len(line) <= LONGEST_LINE else f"# {reason}\n{setting}"
