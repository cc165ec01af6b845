"""Runs Python programs within limits and apart from the machine. docs/code.md says what this does and does not prevent;
`jail.py` is the other side."""

from __future__ import annotations

import functools
import json
import logging
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, Self

import msgspec

from gvm_stream.config import CodeSection

JAIL = Path(__file__).with_name("jail.py")
GRACE_S = 5.0
"""Time that the supervisor may take beyond the time of the program, in seconds."""
SHOWN = 500
"""Largest number of characters of program, output and error that a verdict contains."""
_IMPORT = re.compile(r"^(?:try: )?(?:import|from) .*", re.MULTILINE)
_COMMON = re.compile(
    r"\b(?:array|ast|asyncio|bisect|collections|copy|dataclasses|datetime|decimal|fractions|functools|heapq|json|numpy"
    r"|pytest|queue|random|re|statistics|string|threading|typing|unittest)\b"
)
"""Modules that the supervisor may import for a program. It has privileges, so the program cannot choose freely."""

log = logging.getLogger(__name__)


class ProgramExit(msgspec.Struct, frozen=True):
    failure: str
    """What went wrong, in words, or an empty string if the program ended with status 0 within its limits."""
    stdout: bytes


class SandboxError(Exception):
    """Raised if the sandbox did not work. Nothing is known about the program then."""


class Sandbox:
    """Runs the programs in `folder`, one after the other. The time limits hold for all of them together. Within a
    `with` block they share one supervisor, which makes them start much faster."""

    def __init__(self, folder: Path, settings: CodeSection, *, isolate: bool | None = None) -> None:
        self.folder, self.settings = folder, settings
        self._isolate = isolate
        self._supervisor: _Supervisor | None = None
        self._keep = False
        self.reset_time()
        (folder / "scratch").mkdir()

    def __enter__(self) -> Self:
        self._keep = True
        return self

    def __exit__(self, *_: object) -> None:
        self._keep = False
        self._stop()

    def reset_time(self) -> None:
        """Give the programs that follow the full time again."""
        self._cpu_s, self._wall_s = self.settings.cpu_s, self.settings.wall_s

    def run(self, name: str, stdin: str | bytes, modules: Sequence[str] = ()) -> ProgramExit:
        """Run a file. `modules` are imported before its time begins, and only once for all runs."""
        if self._wall_s <= 0 or self._cpu_s <= 0:
            return ProgramExit("out of time" if self._wall_s <= 0 else "out of CPU time", b"")
        size = self.settings.output_kib << 10
        request = {
            "program": str(self.folder / name),
            "modules": modules,
            "wall_s": self._wall_s,
            "cpu_s": self._cpu_s,
            "memory": self.settings.memory_mib << 20,
            "file_size": size,
        }
        with _memory_file() as given, _memory_file() as output, _memory_file() as errors:
            given.write(stdin.encode(errors="replace") if isinstance(stdin, str) else stdin)
            given.seek(0)
            status, stopped, cpu_s, wall_s = self._ask(request, [file.fileno() for file in (given, output, errors)])
            stdout, stderr = _content(output), _content(errors)
        self._cpu_s -= cpu_s
        self._wall_s -= wall_s
        flooded = max(len(stdout), len(stderr)) >= size
        return ProgramExit(stopped or ("too much output" if flooded else _failure(status, stderr)), stdout)

    def _ask(self, request: dict[str, object], files: list[int]) -> tuple[int, str, float, float]:
        if self._supervisor is None:
            isolate = isolation_works() if self._isolate is None else self._isolate
            self._supervisor = _Supervisor(self.folder / "scratch", isolate=isolate)
        report = None
        try:
            report = self._supervisor.ask(request, files, self._wall_s + GRACE_S)
        except TimeoutError:  # a fork bomb may leave it no time to answer
            return 1, "out of time", 0.0, self._wall_s
        finally:
            if report is None or not self._keep:
                self._stop()
        return report

    def _stop(self) -> None:
        if self._supervisor:
            self._supervisor.close()
            self._supervisor = None


class _Supervisor:
    """A running `jail.py`."""

    def __init__(self, scratch: Path, *, isolate: bool) -> None:
        self._control, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs, ExitStack() as files:
            files.enter_context(self._control)
            self._errors = files.enter_context(_memory_file())
            self._process = subprocess.Popen(
                [sys.executable, "-I", JAIL, str(theirs.fileno()), scratch, "isolate" if isolate else "plain"],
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
            raise SandboxError(_failure(status, _content(self._errors)) or "its supervisor has ended") from None
        return status, stopped, cpu_s, wall_s

    def close(self) -> None:
        self._control.shutdown(socket.SHUT_RDWR)
        self._files.close()
        try:
            self._process.wait(GRACE_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()


@contextmanager
def open_sandbox(settings: CodeSection, *, isolate: bool | None = None) -> Iterator[Sandbox]:
    """Return a sandbox in a temporary folder. No process is started before the first program."""
    with (
        tempfile.TemporaryDirectory(prefix="gvm-stream-code-") as folder,
        Sandbox(Path(folder), settings, isolate=isolate) as sandbox,
    ):
        yield sandbox


def common_imports(*sources: str) -> list[str]:
    """Return the modules that are worth importing ahead of these programs."""
    return sorted({name for source in sources for line in _IMPORT.findall(source) for name in _COMMON.findall(line)})


def _memory_file() -> IO[bytes]:
    return open(os.memfd_create("sandbox"), "r+b", buffering=0)


def _content(file: IO[bytes]) -> bytes:
    file.seek(0)
    return file.read()


def _failure(status: int, stderr: bytes) -> str:
    if status < 0:
        return "out of CPU time or killed" if status == -signal.SIGKILL else f"ended by signal {-status}"
    if status > 0:
        lines = stderr.decode(errors="replace").strip().splitlines()
        return lines[-1][:SHOWN] if lines else f"exit status {status}"
    return ""


@functools.cache
def isolation_works() -> bool:
    """Return whether this kernel lets this user make the namespaces of the sandbox. It is tried once per process."""
    with open_sandbox(CodeSection(), isolate=True) as sandbox:
        try:
            sandbox.run(os.devnull, "")
        except SandboxError as error:
            log.warning("programs are run without namespaces, with their limits only: %s", error)
            return False
    return True
