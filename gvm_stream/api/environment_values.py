"""Saves the name of an environment variable in the place of its value, wherever a script's function holds that."""

from __future__ import annotations

import os
import re

from gvm_stream.common.credentials import has_public_name, is_path, secret_variables, spellings

ANY_LOOK = 16
"""Number of characters from which a value may be a secret although it does not look random."""
LOADER = """
class _Unpickler(pickle.Unpickler):
    needs_variables = True

    def persistent_load(self, saved):  # a text in parts, of which every second one names a variable
        kind, parts = saved
        text = "".join(self.value_of(part) if at % 2 else part for at, part in enumerate(parts))
        return text if kind is str else kind(os.fsencode(text))

    def value_of(self, name):
        value = os.environ.get(name, "").strip()
        if self.needs_variables and not value:
            raise LookupError(f"the environment variable {name} is not set; expected it, as when the script was run")
        return value
"""
"""The source that reads what `EnvironmentValues.saved` returns."""


class EnvironmentValues:
    """The secrets of the environment, and its other long values, which may be secrets too."""

    def __init__(self) -> None:
        self._secrets = {value: name for name, value in reversed([*secret_variables().items()])}
        long = {value.strip(): name for name, value in os.environ.items() if _may_be_secret(name, value.strip())}
        self._names = long | self._secrets
        longest_first = "|".join(map(re.escape, sorted(self._secrets, key=len, reverse=True)))
        self._pattern = re.compile(f"({longest_first or '(?!)'})")
        self.used: set[str] = set()
        """The variables that have been saved by their names."""

    def saved(self, value: object) -> tuple[type, list[str]] | None:
        """Return the persistent id of a text or of bytes with such a value, and None for any other object. Only a
        secret is also found within a longer text."""
        if type(value) is str:
            text = value
        elif (type(value) is bytes or type(value) is bytearray) and any(
            os.fsencode(secret) in value for secret in self._secrets
        ):
            text = os.fsdecode(bytes(value))
        else:
            return None
        parts = ["", text, ""] if text in self._names else self._pattern.split(text)
        if len(parts) == 1:
            return None
        parts[1::2] = [self._names[secret] for secret in parts[1::2]]
        self.used.update(parts[1::2])
        return type(value), parts

    def left_in(self, content: bytes) -> str:
        """Return the variable whose secret is still in a pickle, encoded or in part, or an empty string."""
        for secret, name in self._secrets.items():
            if any(os.fsencode(spelling) in content for spelling in spellings(secret)):
                return name
        return ""


def _may_be_secret(name: str, value: str) -> bool:
    """Return whether a value is one long word, and neither a path, a plain URL nor a name on the hub."""
    return len(value) >= ANY_LOOK and not (has_public_name(name) or is_path(value) or re.search(r"[\s/]", value))
