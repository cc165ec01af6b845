"""Starts the supervisor of the sandbox and talks to it."""

from __future__ import annotations

import ast
import marshal
import os
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, Literal, NamedTuple

from landlockpy import AccessFS, Ruleset, Scope

from gvm_stream.common.processes.system import memory_file
from gvm_stream.verify.code.jail.runner import signal_failure
from gvm_stream.verify.code.visible import libraries, readable_paths

JAIL = Path(__file__).resolve().with_name("jail")
START = "import sys; sys.path.append(sys.argv.pop()); from jail.supervisor import main; sys.path.pop(); main()"
STOP_S = 5.0
"""Time that the supervisor may take to end, in seconds."""
SHOWN = 500
"""Largest number of characters of program, output and error that a verdict contains."""


class SandboxError(Exception):
    """Raised if the sandbox did not work. Nothing is known about the program then."""


class Confinement(NamedTuple):
    method: Literal["namespaces", "Landlock"]
    system_calls: bytes
    """The seccomp filter."""


class JailProcess:
    """A running supervisor. Its programs can read `folder`, and write to the empty folder `scratch` in it."""

    def __init__(self, folder: Path, confinement: Confinement) -> None:
        folder = folder.resolve()
        scratch, readable = folder / "scratch", [str(folder), str(JAIL), *readable_paths()]
        self._control, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs, ExitStack() as files, ExitStack() as until_started:
            files.enter_context(self._control)
            self._errors = files.enter_context(memory_file())
            descriptors = {"control": theirs.fileno()}
            if confinement.method == "Landlock":
                descriptors["ruleset"] = until_started.enter_context(_ruleset(readable, scratch)).fileno()
            plan = {
                "scratch": str(scratch),
                "visible": [*readable, os.devnull],
                "libraries": libraries(),
                "system_calls": confinement.system_calls,
                **descriptors,
            }
            self._process = subprocess.Popen(
                [sys.executable, "-I", "-S", "-c", START, marshal.dumps(plan).hex(), JAIL.parent],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=self._errors,
                env={"LANG": "C.UTF-8"},
                pass_fds=list(descriptors.values()),
                start_new_session=True,
            )
            self._files = files.pop_all()

    def run(self, request: dict[str, object], files: list[int], timeout: float | None = None) -> tuple[int, str]:
        """Return the exit status of a program, and the limit at which it was stopped, if any."""
        status, stopped = ast.literal_eval(self._ask(request, files, timeout))
        return status, stopped

    def import_confined(self, statements: str) -> bool:
        """Have import statements run for all later programs. Return whether they have succeeded."""
        return self._ask({"imports": statements}, [], None) == "True"

    def _ask(self, request: dict[str, object], files: list[int], timeout: float | None) -> str:
        self._control.settimeout(timeout)
        with suppress(ConnectionError):
            socket.send_fds(self._control, [marshal.dumps(request)], files)
            if answer := self._control.recv(4096):
                return answer.decode()
        raise SandboxError(failure(self._process.wait(), content(self._errors)) or "its supervisor has ended")

    def close(self) -> None:
        self._control.shutdown(socket.SHUT_RDWR)
        self._files.close()
        try:
            self._process.wait(STOP_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()


def _ruleset(readable: list[str], scratch: Path) -> Ruleset:
    """Return the rules of Landlock that allow these paths, and nothing else."""
    ruleset = Ruleset(scoped=Scope.SIGNAL)
    for path in readable:
        listing = AccessFS.READ_DIR if os.path.isdir(path) else AccessFS.NONE
        ruleset.allow_path(path, AccessFS.READ_FILE | AccessFS.EXECUTE | listing)
    ruleset.allow_path(os.devnull, AccessFS.READ_FILE | AccessFS.WRITE_FILE)
    ruleset.allow_path(scratch, ruleset.handled_fs)
    return ruleset


def content(file: IO[bytes]) -> bytes:
    file.seek(0)
    return file.read()


def failure(status: int, stderr: bytes) -> str:
    if status < 0:
        return signal_failure(-status)
    if status > 0:
        lines = stderr.decode(errors="replace").strip().splitlines()
        return lines[-1][:SHOWN] if lines else f"exit status {status}"
    return ""
