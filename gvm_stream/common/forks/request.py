"""The fork server's protocol, and the conditions under which a fork can replace a new interpreter.

A client connects, sends its three standard streams and a `ForkRequest`, and closes its direction. The server answers
with the process id, and later with the exit status. If it refuses, it answers with 0 and the reason.
"""

from __future__ import annotations

import os
import re
import struct
import sys
from collections.abc import Mapping
from pathlib import Path
from resource import RLIMIT_NOFILE, getrlimit
from typing import NamedTuple

VARIABLE = "GVM_STREAM_FORK_SERVER"
"""Names the folder of a running server. With `OFF`, which a reason may follow, no process is forked."""
OFF = "0"
NOT_WITH_VLLM = "vLLM sets variables that torch and transformers read at their import"
SOCKET, READY, FAILED = "socket", "ready", "failed"
"""Files in that folder. The second exists once the imports are done; the third says why the server has given up."""
NUMBER = struct.Struct("i")
READ_LATE = {
    *(VARIABLE, "GVM_STREAM_ATTEMPT", "CUDA_VISIBLE_DEVICES", "PYTHONFAULTHANDLER", "ARROW_DEFAULT_MEMORY_POOL"),
    *("CUDA_DEVICE_ORDER", "CUDA_MODULE_LOADING", "COLUMNS", "LINES", "PWD", "OLDPWD", "PYTEST_CURRENT_TEST"),
    *("GVM_STREAM_NOTICES", "PYTHONPATH", "NO_PROXY", "no_proxy"),
    *("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME", "VLLM_HOST_IP", "VLLM_RPC_BASE_PATH"),
}
"""Variables that are known to take effect after a fork. Any other may be read when Python starts or a library loads."""


class CannotFork(Exception):
    """Only a new Python will do. The message says why."""


def off(reason: str) -> str:
    """Return the value of `VARIABLE` for processes that are not forked."""
    return f"{OFF} {reason}"


def why_off(server: str) -> str:
    """Return the reason if this value of `VARIABLE` turns forks off, else an empty string."""
    first, _, reason = server.partition(" ")
    return (reason or f"{VARIABLE} is {OFF}") if first == OFF else ""


class ForkRequest(NamedTuple):
    """`python -m MODULE ARGUMENTS`."""

    module: str
    arguments: list[str]
    environment: dict[str, str]
    folder: str
    process_attributes: str
    open_files: tuple[int, int]
    """Limits of open files, which a producer raises for its verifiers."""


def process_attributes() -> str:
    """Describe what a child inherits from this process and a fork would not: program, rights, limits and cores."""
    own = Path("/proc/self")
    status = re.findall(r"(?m)^(?:Umask|Uid|Gid|CapEff|Seccomp|Cpus_allowed):.*", (own / "status").read_text())
    spaces = sorted(map(os.readlink, (own / "ns").iterdir()))
    limits = re.sub("Max open files.*", "", (own / "limits").read_text())
    return repr(
        [sys.executable, os.path.realpath(__file__), os.nice(0), status, spaces, limits, getrlimit(RLIMIT_NOFILE)[1]]
    )


def differing(wanted: Mapping[str, str], before: Mapping[str, str], after: Mapping[str, str]) -> list[str]:
    """Return the variables that a fork cannot have as `wanted`, given the server's `before` and `after` its imports."""
    names = {*wanted, *before} - READ_LATE - ({"PYTHONHASHSEED"} - {*wanted})  # who names no seed takes any
    return sorted(name for name in names if wanted.get(name) not in (before.get(name), after.get(name)))
