"""The fingerprint of the user's Python files, and of the files that they name. Nothing is executed."""

from __future__ import annotations

import ast
import os
import stat
import sys
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec
import xxhash

from gvm_stream.broker.fingerprints.fingerprint import CODE, Fingerprint, References, file_checksum
from gvm_stream.broker.fingerprints.references import (
    named_files,
    named_folders,
    references_fingerprint,
    references_in,
    texts_in,
)
from gvm_stream.common import saved_functions
from gvm_stream.errors import ConfigError

MARK = "# fingerprint: "
"""Prefix of the line in which a file that an earlier `train` has saved holds its `Fingerprint` and `References`."""
PARENTS = 3
"""Number of folders above a file that it may have added to `sys.path`."""


def source_fingerprint(paths: Iterable[str], arguments: Collection[str] = ()) -> Fingerprint:
    """Return the fingerprint of the objects at these import paths, with the modules that they import from beside them,
    and without comments and layout. `arguments` are texts that they get, which may name files."""
    found, references, sources = Fingerprint(), References(files=named_files(arguments, ())), []
    waiting, elsewhere, private = [], set[Path](), False
    roots = {Path(root).absolute() for root in (*sys.path, "")}
    for module in _modules(paths):
        waiting += (files := find_module(module))
        found.unknown |= set() if files else {f"{module} (which is not on this machine)"}
    for file, tree in _parsed(waiting):
        if tree is None:
            try:
                kept = saved_functions.read(file)
            except ConfigError:
                return Fingerprint(unknown={f"the functions of {file.name} (which this user lacks)"})
            private |= kept is not None
            saved, more = _decoded(kept.fingerprint if kept else _marked_line(file))
            found.add(saved)
            waiting += [(Path(module), Path(root)) for module, root in sorted(more.modules)]
        else:
            sources.append(ast.unparse(tree))
            waiting += [new for new in _on_extended_path(tree, file) if new[0] not in _resolved(waiting)]
            elsewhere.update(one for root in roots for one in _imported(tree, file, root) if not _is_library(one, root))
            more = references_in(tree, file)
        references.files |= more.files
        references.words |= more.words
        references.reads = max(references.reads, more.reads)  # a module's code is also among the saved functions
    # These may be libraries that are installed from their folders, and other hosts may have other copies.
    for file in sorted({file.resolve() for file in elsewhere} - _resolved(waiting)):
        found.add(Fingerprint(state={f"{file.name} (which is imported from another folder)": file_checksum(file)}))
    if sources:
        found.parts[CODE] = _joined(sources)
    found.add(references_fingerprint(references))
    if private:
        found.apply_key()
    elif any(map(_is_private, references.files)):
        found.apply_key(but=[CODE])
    return found


def plain_checksum(paths: Iterable[str]) -> str:
    """Return the checksum of code and scalar constants alone, which is all that runs of earlier releases have. It is
    empty if none of the files is on this machine."""
    found = []
    for file, tree in _parsed([one for module in _modules(paths) for one in find_module(module)]):
        with suppress(OSError, ValueError, KeyError):
            call = file.with_name("call.json")
            found.append(ast.unparse(tree) if tree else msgspec.json.decode(call.read_bytes())["code"])
    return _joined(found) if found else ""


def find_module(module: str, *, local: bool = False) -> list[tuple[Path, Path]]:
    """Return the file of a module with the folder from which it imports, or nothing. `local` leaves out libraries."""
    if module.endswith(".py"):
        return [(Path(module), Path(module).parent)] if os.path.isfile(module) else []
    roots = (Path(root).absolute() for root in (*sys.path, ""))
    found = [(file, root) for root in roots for file in _files(module, root)][:1]
    return [one for one in found if not (local and (module in sys.builtin_module_names or _is_library(*one)))]


def _marked_line(file: Path) -> bytes:
    return file.read_bytes().partition(b"\n")[2].partition(b"\n")[0].removeprefix(MARK.encode())


def _decoded(content: bytes) -> tuple[Fingerprint, References]:
    with suppress(msgspec.DecodeError):
        return msgspec.json.decode(content, type=tuple[Fingerprint, References])
    return Fingerprint(), References()


def _is_private(file: str) -> bool:
    return os.path.isfile(file) and not os.stat(file).st_mode & stat.S_IROTH


def _modules(paths: Iterable[str]) -> list[str]:
    return [module for path in paths if (module := path.rpartition(":")[0])]


def _parsed(waiting: list[tuple[Path, Path]]) -> Iterator[tuple[Path, ast.Module | None]]:
    """Yield each file once, and add those that it imports to `waiting`. One that `train` has saved has no tree."""
    seen = set()
    for file, root in waiting:
        if file in seen:
            continue
        seen.add(file)
        try:
            source = file.read_bytes()
            tree = None if source.startswith(saved_functions.SAVED.encode()) else ast.parse(source)
        except (OSError, SyntaxError, ValueError):  # whoever imports it will say what is wrong
            continue
        if tree and not _is_library(file, root):
            waiting += [(imported, root) for imported in _imported(tree, file, root)]
        yield file, tree


def _is_library(file: Path, root: Path) -> bool:
    ours = file.is_relative_to(Path(__file__).parents[2])
    return ours or root.name.endswith("-packages") or root == Path(os.__file__).parent


def _resolved(modules: list[tuple[Path, Path]]) -> set[Path]:
    return {file.resolve() for file, _ in modules}


def _joined(sources: list[str]) -> str:
    return xxhash.xxh3_64_hexdigest(repr(sorted(sources)).encode())


def _imported(tree: ast.Module, file: Path, root: Path) -> Iterator[Path]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield from _files(alias.name, root)
        elif isinstance(node, ast.ImportFrom):
            base = file.joinpath(*[".."] * node.level).resolve() if node.level else root
            for name in ("", *(alias.name for alias in node.names)):
                yield from _files(f"{node.module or ''}.{name}", base)


def _on_extended_path(tree: ast.Module, file: Path) -> list[tuple[Path, Path]]:
    """Return the imports of a file that uses `sys.path`, from the folders above it and from those that it names."""
    if not any(getattr(node, "attr", "") == "path" and ast.unparse(node) == "sys.path" for node in ast.walk(tree)):
        return []
    folders = named_folders(texts_in(tree), map(str, file.absolute().parents[:PARENTS]))
    roots = sorted({Path(folder).resolve() for folder in folders} - {file.resolve().parent})
    return [(one, root) for root in roots for one in _imported(tree, file, root) if not _is_library(one, root)]


def _files(module: str, root: Path) -> list[Path]:
    path = root.joinpath(*module.split("."))
    return [file for file in (path / "__init__.py", Path(f"{path}.py")) if os.path.isfile(file)]
