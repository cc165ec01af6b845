"""Finds what looks like a secret among the values of a script's functions, to hide it if they print it or quote it in
an error. What is saved, and where, does not depend on this."""

from __future__ import annotations

from collections import defaultdict

from gvm_stream.common.credentials import HeldSecrets, has_secret, has_secret_name, is_path, is_secret, random_runs

LONGEST = 1 << 14
"""Number of characters above which a text is data."""
MAX_VALUES = 16
"""Number of values under one name above which they are data, such as the column `key` of a table."""


class SecretFinder:
    def __init__(self) -> None:
        self._named: dict[str, set[str]] = defaultdict(set)
        self._runs: set[str] = set()

    def add(self, value: object) -> None:
        """Look at a text, or at the texts in a dict, which may be that of an object's attributes."""
        if type(value) is bytes and len(value) <= LONGEST and value.isascii():
            value = value.decode()
        if type(value) is str and len(value) <= LONGEST and (runs := random_runs(value)) and not is_path(value):
            self._runs.update(runs)
        for name, member in value.items() if type(value) is dict else ():
            if type(name) is str and type(member) is str and len(member) <= LONGEST and has_secret_name(name):
                self._named[name].add(member.strip())

    def found(self) -> HeldSecrets:
        """Return what has been found, but not the keys of the environment, which are hidden anyway and never saved."""
        named = ((name, text) for name, texts in self._named.items() if len(texts) <= MAX_VALUES for text in texts)
        secrets = {text.encode(errors="replace") for name, text in named if is_secret(name, text)}
        return HeldSecrets({secret.decode() for secret in secrets if not has_secret(secret)}, self._runs)
