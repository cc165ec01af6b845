"""Runs Python programs within limits and apart from the machine. docs/rewards.md#the-sandbox says what it prevents;
`jail/` is the other side."""

from __future__ import annotations

import ast
import re
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Self

import msgspec

from gvm_stream.common.processes.system import memory_file
from gvm_stream.config import CodeSection
from gvm_stream.verify.code.confinement import confinement
from gvm_stream.verify.code.jail.usage import SLOW_BRIDGE
from gvm_stream.verify.code.jail_process import JailProcess, SandboxError, content, failure
from gvm_stream.verify.code.syntax import Import, packages, statements

_IMPORT = re.compile(r"^(?:try: )?(?:import|from) .*", re.MULTILINE)
_COMMON = re.compile(
    r"\b(?:array|ast|asyncio|bisect|collections|copy|dataclasses|datetime|decimal|fractions|functools|heapq|json|numpy"
    r"|pytest|queue|random|re|statistics|string|threading|typing|unittest)\b"
)
"""Modules that the supervisor may import for a program. It has privileges, so the program cannot choose freely."""


class BridgeTimeoutError(SandboxError):
    """Raised if the time went into passing values between the tests and the program."""


class ProgramExit(msgspec.Struct, frozen=True):
    failure: str
    """Error message, or an empty string if the program ended with status 0 within its limits."""
    stdout: bytes


class Sandbox:
    """Runs the programs in `folder`, one after the other. The limits hold for each of them. Within a `with` block
    they share one supervisor, which makes them start much faster."""

    def __init__(self, folder: Path, settings: CodeSection) -> None:
        self.folder, self.settings = folder.resolve(), settings
        self._supervisor: JailProcess | None = None
        self._keep = False
        (folder / "scratch").mkdir()

    def __enter__(self) -> Self:
        self._keep = True
        return self

    def __exit__(self, *_: object) -> None:
        self._keep = False
        self._stop()

    def import_ahead(self, statements: str) -> None:
        """Spare the programs that follow the time of these import statements. Call this only after a program has run
        them within its limits, since none hold here."""
        if self._supervisor:
            with suppress(SandboxError):
                if self._supervisor.import_confined(statements):
                    return
            self._stop()  # a module that is imported in part may not be importable again

    def run(
        self, name: str | None, stdin: str | bytes, modules: Sequence[str] = (), *, tests_apart: bool = False
    ) -> ProgramExit:
        """Run a file, or without a name `jail/runner.py`. `modules` are imported before its time begins, and only once
        for all runs. With `tests_apart` the first process is that of the tests, whose CPU time is counted apart."""
        size = self.settings.output_kib << 10
        request: dict[str, object] = {
            "program": name and str(self.folder / name),
            "modules": modules,
            "wall_s": self.settings.wall_s,
            "cpu_s": self.settings.cpu_s,
            "memory": self.settings.memory_mib << 20,
            "output": size,
            "tests_apart": tests_apart,
        }
        scratch = self.folder / "scratch"  # under Landlock, /dev/stdin opens no file that is elsewhere on a disk
        with memory_file(scratch) as given, memory_file(scratch) as output, memory_file(scratch) as errors:
            given.write(stdin.encode(errors="replace") if isinstance(stdin, str) else stdin)
            given.seek(0)
            status, stopped = self._ask(request, [file.fileno() for file in (given, output, errors)])
            stdout, stderr = content(output), content(errors)
        if stopped == SLOW_BRIDGE:
            raise BridgeTimeoutError(stopped)
        flooded = max(len(stdout), len(stderr)) >= size
        return ProgramExit(stopped or ("too much output" if flooded else failure(status, stderr)), stdout)

    def _ask(self, request: dict[str, object], files: list[int]) -> tuple[int, str]:
        if self._supervisor is None:
            self._supervisor = JailProcess(self.folder, confinement())
        report = None
        try:
            report = self._supervisor.run(request, files)
        finally:
            if report is None or not self._keep:
                self._stop()
        return report

    def _stop(self) -> None:
        if self._supervisor:
            self._supervisor.close()
            self._supervisor = None


@contextmanager
def open_sandbox(settings: CodeSection) -> Iterator[Sandbox]:
    """Return a sandbox in a temporary folder. No process is started before the first program."""
    with (
        tempfile.TemporaryDirectory(prefix="gvm-stream-code-") as folder,
        Sandbox(Path(folder), settings) as sandbox,
    ):
        yield sandbox


def common_imports(*sources: str) -> list[str]:
    """Return the modules that are worth importing ahead of these programs."""
    return sorted({name for source in sources for line in _IMPORT.findall(source) for name in _COMMON.findall(line)})


def library_imports(program: str) -> str:
    """Return the statements that import installed packages at the start of a program, which every run has executed."""
    imports = []
    for node in statements(program):
        if isinstance(node, Import):
            imports += [ast.unparse(node)] if packages(node) - sys.stdlib_module_names else []
        elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):  # no docstring
            break
    return "\n".join(imports)
