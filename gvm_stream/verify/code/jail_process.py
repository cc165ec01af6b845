"""Starts `jail.py`, the supervisor of the sandbox, and talks to it."""

from __future__ import annotations

import json
import os
import platform
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import IO

from gvm_stream.processes.system import memory_file

JAIL = Path(__file__).with_name("jail.py")
GRACE_S = 5.0
"""Time that the supervisor may take beyond the time of the program, in seconds."""
SHOWN = 500
"""Largest number of characters of program, output and error that a verdict contains."""


class SandboxError(Exception):
    """Raised if the sandbox did not work. Nothing is known about the program then."""


class JailProcess:
    """A running `jail.py`."""

    def __init__(self, script: Path, scratch: Path, *, isolate: bool) -> None:
        if platform.system() != "Linux":
            raise SandboxError(f"it needs Linux, and this is {platform.system()}")
        self._control, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs, ExitStack() as files:
            files.enter_context(self._control)
            self._errors = files.enter_context(memory_file())
            self._process = subprocess.Popen(
                [sys.executable, "-I", script, str(theirs.fileno()), scratch, "isolate" if isolate else "plain"],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=self._errors,
                env={"LANG": "C.UTF-8"},
                pass_fds=[theirs.fileno()],
                start_new_session=True,
            )
            self._files = files.pop_all()

    def ask(self, request: dict[str, object], files: list[int], timeout: float) -> tuple[int, str, float, float]:
        self._control.settimeout(timeout)
        try:
            socket.send_fds(self._control, [json.dumps(request).encode()], files)
            status, stopped, cpu_s, wall_s = json.loads(self._control.recv(4096))
        except (ConnectionError, json.JSONDecodeError):
            status = self._process.wait()
            raise SandboxError(failure(status, content(self._errors)) or "its supervisor has ended") from None
        return status, stopped, cpu_s, wall_s

    def warnings(self) -> list[str]:
        """Return the protections that it has said it lacks."""
        lines = os.pread(self._errors.fileno(), SHOWN, 0).decode(errors="replace").splitlines()
        return [line.removeprefix("lacks: ") for line in lines if line.startswith("lacks: ")]

    def close(self) -> None:
        self._control.shutdown(socket.SHUT_RDWR)
        self._files.close()
        try:
            self._process.wait(GRACE_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()


def content(file: IO[bytes]) -> bytes:
    file.seek(0)
    return file.read()


def failure(status: int, stderr: bytes) -> str:
    if status < 0:
        return "out of CPU time or killed" if status == -signal.SIGKILL else f"ended by signal {-status}"
    if status > 0:
        lines = stderr.decode(errors="replace").strip().splitlines()
        return lines[-1][:SHOWN] if lines else f"exit status {status}"
    return ""
