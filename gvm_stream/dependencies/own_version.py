"""The version of gvm-stream, which names its commit."""

from __future__ import annotations

import subprocess
from contextlib import suppress
from functools import cache
from importlib.metadata import version
from pathlib import Path

CHECKOUT = Path(__file__).parents[2]


@cache
def own_version() -> str:
    """Return the version at the first call. A checkout has moved on since pip noted one, so git is asked for the form
    that pyproject.toml gives to setuptools-scm. It ends in `.dirty` if files have changed since the commit."""
    if (CHECKOUT / ".git").exists():
        with suppress(OSError, subprocess.CalledProcessError):  # no git, or it refuses the checkout of another user
            commit = _git("describe", "--always", "--exclude=*", "--abbrev=9", "--dirty=.dirty")
            return f"0.2.post{_git('rev-list', '--count', 'HEAD')}+g{commit}"
    return version("gvm-stream")


def _git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=CHECKOUT, capture_output=True, text=True, check=True).stdout.strip()
