"""The runtime of the agents of `verifiers` for which the user has named none. It starts no programs.

The library's own default is a paid remote sandbox, which a conversation does not need, and its `subprocess` would run a
model's programs with the user's rights. The sandbox of the verifier `code` has no shell and keeps no files, so right
programs would fail in it. An environment that needs a runtime is therefore refused.
"""

from __future__ import annotations

import ast
import inspect
import posixpath
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from types import ModuleType
from typing import ClassVar, NoReturn

from verifiers.v1.configs.runtime import CustomRuntimeConfig
from verifiers.v1.errors import SandboxError
from verifiers.v1.runtimes import CustomRuntimeInfo, ProgramResult, Runtime, RuntimeBackend

STARTING = frozenset({"run", "exec", "run_background", "run_uv_script", "prepare_uv_script"})
"""Methods of a runtime that start a program."""
FRAMEWORKS = ("verifiers.v1", __package__)
"""Packages with base classes, which start programs only on behalf of their subclasses."""


class NoPrograms(RuntimeBackend):
    """Keeps the files of a rollout in memory, apart from those of the machine."""

    is_local = True
    refused: ClassVar[list[str]] = []
    """The programs that this process was asked for. An environment may catch the error, and give a reward of 0."""

    def __init__(self, config: CustomRuntimeConfig, name: str | None = None) -> None:
        super().__init__(name)
        self.config, self.info = config, CustomRuntimeInfo(import_path=config.import_path)
        self._files: dict[str, bytes] = {}

    async def start(self) -> None:
        self.info.id = self.name

    async def run(self, runtime: Runtime, argv: list[str], env: dict[str, str]) -> ProgramResult:
        if argv == ["true"]:  # how the library asks whether a runtime is alive
            return ProgramResult(exit_code=0, stdout="", stderr="")
        self._refuse(argv)

    async def exec(self, runtime: Runtime, argv: list[str], env: dict[str, str]) -> NoReturn:
        self._refuse(argv)

    async def write(self, runtime: Runtime, path: str, data: bytes) -> None:
        self._files[posixpath.normpath(path)] = data

    async def read(self, runtime: Runtime, path: str, max_bytes: int | None = None) -> bytes:
        if (data := self._files.get(posixpath.normpath(path))) is None:
            raise FileNotFoundError(f"the rollout has not written {path!r}")
        return data[:max_bytes]

    def _refuse(self, argv: list[str]) -> NoReturn:
        self.refused.append(argv[0])
        raise SandboxError(f"{argv[0]!r} is not started, because no runtime is named")


SETTINGS = {"type": "custom", "import_path": f"{__name__}.{NoPrograms.__name__}"}


def needs_runtime(cause: str, agent: str) -> str:
    return (
        f"{cause}, which needs a sandbox; set environment.options.{agent}.runtime.type to "
        '"docker" or "prime", or to "subprocess" to run programs with your rights and access to your files'
    )


def program_start(classes: Iterable[type]) -> str:
    """Return the place where the package of one of these classes starts a program in a runtime, or an empty string."""
    for module in _modules(classes):
        with suppress(OSError, TypeError):  # it has no source
            for line in _starting_lines(ast.parse(inspect.getsource(module))):
                return f"{module.__name__} starts a program in line {line}"
    return ""


def _modules(classes: Iterable[type]) -> list[ModuleType]:
    """Return the modules of the classes and of their bases, with the imported modules of their packages."""
    own = {sys.modules.get(base.__module__) for one in classes for base in one.__mro__}
    names = {module.__package__ or module.__name__ for module in own if module}
    packages = tuple(f"{name}." for name in names - {*FRAMEWORKS, *sys.stdlib_module_names})
    return [module for name, module in sorted(sys.modules.items()) if f"{name}.".startswith(packages)]


def _starting_lines(source: ast.AST) -> Iterator[int]:
    for function in ast.walk(source):
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            runtimes = {one.arg for one in ast.walk(function.args) if isinstance(one, ast.arg) and _is_runtime(one)}
            for node in ast.walk(function) if runtimes else ():
                if isinstance(node, ast.Attribute) and node.attr in STARTING and ast.unparse(node.value) in runtimes:
                    yield node.lineno


def _is_runtime(parameter: ast.arg) -> bool:
    if parameter.annotation is None:
        return parameter.arg == "runtime"
    return ast.unparse(parameter.annotation).strip("'").removesuffix(" | None").rpartition(".")[2] == "Runtime"
