"""What the fork server is asked for, and when a fork can stand for a newly started Python.

A client connects, sends its three standard streams and a `ForkRequest`, and closes its direction. The server answers
with the process id, and later with the exit status. If it refuses, it closes the connection.
"""

from __future__ import annotations

import os
import re
import struct
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

VARIABLE = "GVM_STREAM_FORK_SERVER"
"""Names the folder of a running server. With `OFF`, no process is forked."""
OFF = "0"
SOCKET, READY = "socket", "ready"
"""Files in that folder. The second exists once the imports are done."""
NUMBER = struct.Struct("i")
READ_LATE = {
    *(VARIABLE, "GVM_STREAM_ATTEMPT", "CUDA_VISIBLE_DEVICES", "PYTHONFAULTHANDLER", "ARROW_DEFAULT_MEMORY_POOL"),
    *("CUDA_DEVICE_ORDER", "CUDA_MODULE_LOADING", "COLUMNS", "LINES", "PWD", "OLDPWD", "PYTEST_CURRENT_TEST"),
}
"""Variables that are known to take effect after a fork. Any other may be read when Python starts or a library loads."""


class ForkRequest(NamedTuple):
    """`python -m MODULE ARGUMENTS`."""

    module: str
    arguments: list[str]
    environment: dict[str, str]
    folder: str
    circumstances: str


def circumstances() -> str:
    """Describe what a child inherits from this process and a fork would not: program, rights, limits and cores."""
    own = Path("/proc/self")
    status = re.findall(r"(?m)^(?:Umask|Uid|Gid|CapEff|Seccomp|Cpus_allowed):.*", (own / "status").read_text())
    spaces = sorted(map(os.readlink, (own / "ns").iterdir()))
    return repr([sys.executable, os.path.realpath(__file__), os.nice(0), status, spaces, (own / "limits").read_text()])


def fits(wanted: Mapping[str, str], before: Mapping[str, str], after: Mapping[str, str]) -> bool:
    """Return whether a fork can have the `wanted` variables, given the server's `before` and `after` its imports."""
    return all(wanted.get(name) in (before.get(name), after.get(name)) for name in {*wanted, *before} - READ_LATE)
