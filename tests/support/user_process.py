"""Programs as a user starts them, in a folder of their own, with every deprecation that our calls cause as an error."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.support import ROOT, forks

TIMEOUT_S = 280


def python(
    folder: Path,
    *arguments: object,
    wrapper: Sequence[object] = (),
    status: int = 0,
    fork: bool = False,
    **variables: str,
) -> str:
    """Run `python ARGUMENTS` through the command `wrapper`, or as a fork, and return all that it has printed."""
    noted = folder / "deprecations.txt"
    given = {"COLUMNS": "200", "GVM_STREAM_DEPRECATIONS": str(noted)}
    given |= {"PYTHONPATH": str(ROOT / "tests" / "support" / "deprecations"), **variables}
    if fork:
        done = forks.run(*arguments, cwd=folder, **given)
        done.stdout += done.stderr
    else:
        command, environment = [*map(str, (*wrapper, sys.executable, *arguments))], os.environ | given
        options = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        done = subprocess.run(command, cwd=folder, env=environment, timeout=TIMEOUT_S, check=False, **options)
    logs = {log.name: log.read_text()[-2000:] for log in folder.glob("**/logs/*.log")} if done.returncode else {}
    assert done.returncode == status, "\n".join([done.stdout, *(f"{name}:\n{text}" for name, text in logs.items())])
    assert not noted.exists(), "\n".join(sorted(set(noted.read_text().splitlines())))
    return done.stdout
