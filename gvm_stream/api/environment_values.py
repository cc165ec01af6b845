"""Saves the name of an environment variable in the place of its key, so that a resume gets the key of its own time."""

from __future__ import annotations

import hashlib
import os
import re

from gvm_stream.common.credentials import parts_of, secret_variables, spellings
from gvm_stream.common.saved_functions import Reference

LOADER = """
class _Unpickler(pickle.Unpickler):
    needs_variables = True

    def persistent_load(self, saved):  # a text in parts, of which every second one refers to a variable
        kind, parts = saved
        text = "".join(self.value_of(part) if at % 2 else part for at, part in enumerate(parts))
        return text if kind is str else kind(os.fsencode(text))

    def value_of(self, reference):
        with contextlib.suppress(*[] if self.needs_variables else [Exception]):
            return _value_of(reference)
        return ""

def _unchanged(digests):
    now = {name: os.fsencode(os.environ.get(name, "").strip()) for name in digests}
    return digests == {name: hashlib.sha256(value).hexdigest() for name, value in now.items()}
"""
"""The source that reads the results of `EnvironmentValues.saved` and of `encoded_keys`."""


class EnvironmentValues:
    """The keys in the environment, each as a whole and in its parts."""

    def __init__(self) -> None:
        variables = secret_variables().items()
        self._references: dict[str, Reference] = {}
        for name, secret in variables:
            self._references.setdefault(secret, (name, 0, 0))
        for name, secret in variables:
            for index, part in enumerate(parts := parts_of(secret)):
                self._references.setdefault(part, (name, index, len(parts)))
        longest_first = "|".join(map(re.escape, sorted(self._references, key=len, reverse=True)))
        self._pattern = re.compile(f"({longest_first or '(?!)'})")
        self.used: set[str] = set()
        """The variables that have been saved by their names."""

    def saved(self, value: object) -> tuple[type, list[str | Reference]] | None:
        """Return the persistent id of a text or of bytes with a key, and None for any other object."""
        if type(value) is str:
            text = value
        elif (type(value) is bytes or type(value) is bytearray) and any(
            os.fsencode(secret) in value for secret in self._references
        ):
            text = os.fsdecode(bytes(value))
        else:
            return None
        parts = self._pattern.split(text)
        if len(parts) == 1:
            return None
        self.used.update(self._references[secret][0] for secret in parts[1::2])
        return type(value), [self._references[part] if at % 2 else part for at, part in enumerate(parts)]


def encoded_keys(content: bytes) -> dict[str, str]:
    """Return the SHA-256 of the keys that are still in a pickle, such as in base64, by their variables."""
    return {
        name: hashlib.sha256(os.fsencode(secret)).hexdigest()
        for name, secret in secret_variables().items()
        if any(os.fsencode(spelling) in content for spelling in spellings(secret))
    }
