"""Settings that held-out scores depend on, apart from the keys that a run cannot change (`resuming.FIXED`)."""

from __future__ import annotations

import ast
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

import msgspec
import xxhash

from gvm_stream.config import Config
from gvm_stream.config.verifier import functions_of
from gvm_stream.user_code import SAVED


def evaluation_settings(config: Config) -> tuple[object, ...]:
    """Return the settings that change what an evaluation measures. A service that has moved to another host is taken
    for the same, and the number of samples changes only the precision."""
    verifier, environment = config.verifier, config.environment
    rewards = verifier.overlong, verifier.code, verifier.judge.options, urlsplit(verifier.http.url).path
    return config.eval_sampling, *rewards, environment.options, environment.max_tool_calling_iterations


def code_checksum(config: Config) -> str:
    """Return a checksum of the user's rewards and tools, with the modules that they import from beside them, and
    without comments and layout. Nothing is executed. It is empty if none of their files is on this machine."""
    paths = [config.verifier.kind, *(path for path, _ in functions_of(config.verifier).values())]
    waiting: list[tuple[Path, Path]] = []
    for module in filter(
        None, (path.rpartition(":")[0] for path in (*paths, *config.environment.tools, config.environment.agent))
    ):
        if module.endswith(".py"):
            waiting.append((Path(module), Path(module).parent))
        else:
            roots = map(Path, (*sys.path, os.getcwd()))
            waiting += [(file, root) for root in roots for file in _files(module, root)][:1]
    found: dict[Path, str] = {}
    for file, root in waiting:
        if file in found:
            continue
        with suppress(OSError, SyntaxError, ValueError, KeyError):  # whoever imports it will say what is wrong
            if (source := file.read_bytes()).startswith(SAVED.encode()):  # it differs at every call of `train`
                found[file] = msgspec.json.decode(file.with_name("call.json").read_bytes())["code"]
                continue
            found[file] = ast.unparse(tree := ast.parse(source))
            if not root.name.endswith("-packages") and not file.is_relative_to(Path(__file__).parents[1]):
                waiting += [(imported, root) for imported in _imported(tree, file, root)]
    return xxhash.xxh3_64_hexdigest(repr(sorted(found.values())).encode()) if found else ""


def _imported(tree: ast.Module, file: Path, root: Path) -> Iterator[Path]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield from _files(alias.name, root)
        elif isinstance(node, ast.ImportFrom):
            base = file.joinpath(*[".."] * node.level).resolve() if node.level else root
            for name in ("", *(alias.name for alias in node.names)):
                yield from _files(f"{node.module or ''}.{name}", base)


def _files(module: str, root: Path) -> list[Path]:
    path = root.joinpath(*module.split("."))
    return [file for file in (path / "__init__.py", Path(f"{path}.py")) if os.path.isfile(file)]
