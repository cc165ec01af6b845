"""Finds out how well this system lets the sandbox confine programs, and says so if that is less than in full."""

from __future__ import annotations

import functools
import logging
import os
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from gvm_stream.config import CodeSection
from gvm_stream.errors import ConfigError
from gvm_stream.verify.code.jail_process import JAIL, JailProcess, SandboxError

START_S = 60.0
"""Seconds that the trial of an empty program may take on a busy machine."""

log = logging.getLogger(__name__)
_adopted: list[bool] = []


class Protection(NamedTuple):
    isolated: bool
    """Whether programs get namespaces."""
    lacks: str = ""
    """Protections that are weaker than they should be, and why."""
    refusal: str = ""
    """Why no program can be run at all."""


@functools.cache
def protection() -> Protection:
    """Return what the sandbox can do here. It is tried once per process."""
    try:
        return Protection(True, "; ".join(_try_empty_program(isolate=True)))
    except (SandboxError, OSError) as error:
        reason = str(error).removeprefix("PermissionError: ").removeprefix("OSError: ")
    try:
        others = _try_empty_program(isolate=False)
    except (SandboxError, OSError) as error:
        return Protection(False, refusal=f"the sandbox of the code verifier cannot run programs here: {error}")
    weaker = (
        f"programs are run without namespaces, with their limits only, since the kernel refuses them ({reason}): "
        "they can use the network, write this user's files and signal this user's processes"
    )
    return Protection(False, "; ".join([weaker, *others]))


def isolation_works() -> bool:
    """Return whether programs get namespaces. The first call warns of all that the sandbox lacks here."""
    return _adopted[0] if _adopted else _announced().isolated


def require_sandbox() -> bool:
    """Return `isolation_works()`. Raise ConfigError if no program can be run."""
    if refusal := protection().refusal:
        raise ConfigError(refusal)
    return isolation_works()


def adopt_isolation(isolated: bool) -> None:
    """Take over what the parent process has found and said. If namespaces fail later, programs are unscorable, and are
    not run without them."""
    _adopted[:] = [isolated]


@functools.cache
def _announced() -> Protection:
    found = protection()
    if found.lacks:
        log.warning("%s", found.lacks)
    return found


def _try_empty_program(*, isolate: bool) -> list[str]:
    """Return the protections that the supervisor lacks. Raise SandboxError or OSError if it does not work."""
    memory = CodeSection().memory_mib << 20
    limits = {"wall_s": START_S, "cpu_s": START_S, "memory": memory, "file_size": 1 << 10}
    with (
        TemporaryDirectory(prefix="gvm-stream-code-") as folder,
        open(os.devnull, "r+b") as nothing,
        closing(JailProcess(JAIL, Path(folder), isolate=isolate)) as jail,
    ):
        jail.ask({"program": os.devnull, "modules": (), **limits}, [nothing.fileno()] * 3, START_S)
        return jail.warnings()
