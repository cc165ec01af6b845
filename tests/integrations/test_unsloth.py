"""The TRL line beside Unsloth, which has an environment of its own in `make test-newest`."""

from __future__ import annotations

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.support import ROOT


@pytest.mark.skipif(not find_spec("unsloth"), reason="unsloth is not installed")
@pytest.mark.parametrize("kind", ["cpu", "rewritten", "late"])
def test_a_script_for_unsloth_trains_or_is_told_why_not(kind: str, tmp_path: Path) -> None:
    variables = os.environ | {"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"}
    variables |= {"HF_HUB_OFFLINE": "1", "UNSLOTH_DISABLE_STATISTICS": "1"}
    command = [sys.executable, "-m", "tests.support.unsloth_script", kind]
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
