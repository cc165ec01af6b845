"""Programs as a user starts them, in a folder of their own, with every deprecation that our calls cause as an error."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.support import ROOT

TIMEOUT_S = 280


def python(folder: Path, *arguments: object, wrapper: Sequence[object] = (), status: int = 0, **variables: str) -> str:
    """Run `python ARGUMENTS` through the command `wrapper`, and return all that it has printed."""
    noted = folder / "deprecations.txt"
    environment = os.environ | {"OMP_NUM_THREADS": "1", "COLUMNS": "200", "GVM_STREAM_DEPRECATIONS": str(noted)}
    environment |= {"PYTHONPATH": str(ROOT / "tests" / "support" / "deprecations"), **variables}
    command = [*map(str, (*wrapper, sys.executable, *arguments))]
    options = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    done = subprocess.run(command, cwd=folder, env=environment, text=True, timeout=TIMEOUT_S, check=False, **options)
    logs = {log.name: log.read_text()[-2000:] for log in folder.glob("**/logs/*.log")} if done.returncode else {}
    assert done.returncode == status, "\n".join([done.stdout, *(f"{name}:\n{text}" for name, text in logs.items())])
    assert not noted.exists(), "\n".join(sorted(set(noted.read_text().splitlines())))
    return done.stdout
