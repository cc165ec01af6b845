"""Finds out how this system can confine programs. If it cannot, none is run."""

from __future__ import annotations

import functools
import os
import platform
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import landlockpy

from gvm_stream.config import CodeSection
from gvm_stream.errors import ConfigError
from gvm_stream.verify.code.jail_process import Confinement, JailProcess, SandboxError
from gvm_stream.verify.code.system_calls import compile_filter

START_S = 60.0
"""Seconds that the trial of an empty program may take on a busy machine."""
LANDLOCK_WITH_SIGNALS = 6
"""The first version of Landlock that keeps signals inside the sandbox. It came with Linux 6.12."""
REMEDY = (
    "use Linux 5.13 or newer with Landlock (in a container, Docker 23 or newer), or allow user namespaces "
    "(sysctl user.max_user_namespaces)"
)


def confinement() -> Confinement:
    """Return the best confinement that works here. Raise SandboxError if there is none."""
    found = _find()
    if isinstance(found, str):
        raise SandboxError(found)
    return found


def require_sandbox() -> Confinement:
    """Return `confinement()`, for the checks before a command starts its work. Raise ConfigError if there is none."""
    try:
        return confinement()
    except SandboxError as error:
        raise ConfigError(f"the sandbox of the code verifier cannot run programs here: {error}") from None


@functools.cache
def _find() -> Confinement | str:
    """Try an empty program, once per process. Return the confinement, or why there is none."""
    if platform.system() != "Linux":
        return f"it needs Linux, and this is {platform.system()}; run the producers there, or in a container"
    try:
        in_namespaces = Confinement("namespaces", compile_filter(namespaces=True, signals=True))
    except OSError as error:
        return str(error)
    try:
        return _tried(in_namespaces)
    except (SandboxError, OSError) as error:
        no_namespaces = _reason(error)
    try:
        return _tried(under_landlock())
    except (SandboxError, OSError) as error:
        return f"neither namespaces ({no_namespaces}) nor Landlock ({_reason(error)}) can confine them; {REMEDY}"


def under_landlock() -> Confinement:
    """Return the confinement that needs no namespaces. Raise SandboxError if the kernel lacks it."""
    if not (version := landlockpy.abi_version()):
        raise SandboxError("the kernel does not offer it")
    return Confinement("Landlock", compile_filter(namespaces=False, signals=version >= LANDLOCK_WITH_SIGNALS))


def _tried(confinement: Confinement) -> Confinement:
    """Return the confinement. Raise SandboxError or OSError if it does not work."""
    memory = CodeSection().memory_mib << 20
    limits = {"wall_s": START_S, "cpu_s": START_S, "memory": memory, "output": 1 << 10, "tests_apart": False}
    with TemporaryDirectory(prefix="gvm-stream-code-") as folder, open(os.devnull, "r+b") as nothing:
        Path(folder, "scratch").mkdir()
        with closing(JailProcess(Path(folder), confinement)) as jail:
            status, _ = jail.run({"program": os.devnull, "modules": (), **limits}, [nothing.fileno()] * 3, START_S)
    if status:
        raise SandboxError(f"an empty program ended with status {status}")
    return confinement


def _reason(error: Exception) -> str:
    return str(error).rpartition("] ")[2]  # without the class and the number of an OSError
