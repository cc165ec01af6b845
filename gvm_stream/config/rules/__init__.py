"""The rules about settings. `table.py` lists them all, and says when each is applied."""

from __future__ import annotations

from collections.abc import Iterable

from gvm_stream.errors import ConfigError


def refuse(problems: Iterable[str], error: type[Exception] = ConfigError) -> None:
    """Raise `error` with the first sentence that rules yield. No rule runs on after that."""
    for problem in problems:
        raise error(problem)
