"""An installation that is broken for one kind of process."""

import os

from tests.support import ROOT


def broken(process: str, how: str) -> dict[str, str]:
    """Return the variables for `broken_installation/sitecustomize.py`."""
    folder = ROOT / "tests" / "support" / "broken_installation"
    return {"PYTHONPATH": os.fspath(folder), "BROKEN_PROCESS": process, "BROKEN_HOW": how}
