"""Trainer versions with which the integrations were tested."""

from __future__ import annotations

import re
import warnings
from importlib.metadata import PackageNotFoundError, version

from gvm_stream.dependencies.installed import install_advice

TRL = "1.9", "1.21"
"""The oldest and the newest release of TRL that are tested."""


def check(package: str, oldest: str, newest: str, user: str = "gvm-stream") -> None:
    """Raise ImportError if the package is missing or older than release `oldest`, such as "1.20". Warn if it is newer
    than `newest`. `user` is what needs it."""
    install = install_advice(package)
    try:
        found = version(package)
    except PackageNotFoundError:
        raise ImportError(f"gvm_stream.integrations.{package} needs {package} {oldest} or newer: {install}") from None
    if _release(found) < _release(oldest):
        raise ImportError(f"{package} {found} is too old for {user}, which needs {oldest} or newer: {install}")
    if _release(found) > _release(newest):
        warnings.warn(f"{package} {found} is newer than {newest}, the newest tested with gvm-stream", stacklevel=3)


def _release(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:2]]
