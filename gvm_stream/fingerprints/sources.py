"""The fingerprint of the user's Python files, and of the files that they name. Nothing is executed."""

from __future__ import annotations

import ast
import os
import re
import sys
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec
import xxhash

from gvm_stream.fingerprints.fingerprint import CODE, Fingerprint, References, file_checksum
from gvm_stream.user_code import SAVED

MARK = "# fingerprint: "
"""Prefix of the line in which a file that `train` has saved holds its `Fingerprint` and `References`."""
WRITES = frozenset({
    "FileHandler", "basicConfig", "dump", "save", "savetxt", "shelve", "sqlite3", "to_csv", "to_json", "to_parquet",
    "write", "write_bytes", "write_text", "writelines", "writerow", "writerows",
})  # fmt: skip
"""Names that show that code may write files."""
WRITING_MODES = frozenset({"a", "a+", "ab", "at", "w", "w+", "wb", "wt"})
SERVICES = frozenset({
    "aiohttp", "anthropic", "environ", "from_pretrained", "getenv", "glob", "httpx", "iterdir", "listdir", "litellm",
    "load_dataset", "openai", "requests", "rglob", "socket", "subprocess", "urlopen",
})  # fmt: skip
"""Names by which code gets values that have no checksum."""
READS = frozenset({"open", "read_bytes", "read_csv", "read_text"})
FILE_NAME = re.compile(r"[^\n\0]{1,1000}\.[A-Za-z]\w{0,11}")
MAX_NAMES = 1000
"""Largest number of texts that are tried as paths."""


def source_fingerprint(paths: Iterable[str], arguments: Collection[str] = ()) -> Fingerprint:
    """Return the fingerprint of the objects at these import paths, with the modules that they import from beside them,
    and without comments and layout. `arguments` are texts that they get, which may name files."""
    found, references, sources = Fingerprint(), References(files=named_files(arguments, ())), []
    waiting = []
    for module in _modules(paths):
        waiting += (files := find_module(module))
        found.unknown |= set() if files else {f"{module} (which is not on this machine)"}
    for file, tree in _parsed(waiting):
        if tree is None:
            saved, more = _saved(file)
            found.add(saved)
            waiting += [(Path(module), Path(root)) for module, root in sorted(more.modules)]
        else:
            sources.append(ast.unparse(tree))
            more = _references(tree, file)
        references.files |= more.files
        references.words |= more.words
    if sources:
        found.parts[CODE] = _joined(sources)
    found.add(_referred(references))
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


def named_files(texts: Collection[str], folders: Iterable[str]) -> set[str]:
    """Return the files that `texts` name, in the current folder, in `folders`, or in a folder that they name."""
    names = sorted(filter(FILE_NAME.fullmatch, texts))[:MAX_NAMES]
    roots = {"", *folders}
    if names and len(texts) <= MAX_NAMES:
        roots |= {path for root in roots for text in texts if os.path.isdir(path := os.path.join(root, text))}
    paths = {os.path.abspath(os.path.join(root, name)) for root in roots for name in names}
    return {path for path in paths if os.path.isfile(path) and not path.endswith(".py")}


def telling_words(names: set[str], constants: set[str]) -> set[str]:
    """Return `References.words` of code with these names and constant texts."""
    writes = "open" in names and constants & WRITING_MODES
    return names & (READS | WRITES | SERVICES) | ({"write"} if writes else set())


def _referred(references: References) -> Fingerprint:
    found = Fingerprint(unknown={f"what the code gets from `{word}`" for word in references.words & SERVICES})
    if references.words & READS and not references.files:
        found.unknown.add("the files that the code opens")
    for file in filter(os.path.isfile, map(Path, sorted(references.files))):
        if file.stem in ("config", "report") and os.path.isdir(file.with_name("allocator")):  # a run writes it
            continue
        if references.words & WRITES or file.suffix == ".log":
            found.add(Fingerprint(state={f"{file.name} (which the code itself may write)": file_checksum(file)}))
        else:
            found.add(Fingerprint(parts={file.name: file_checksum(file)}))
    return found


def _references(tree: ast.Module, file: Path) -> References:
    nodes = list(ast.walk(tree))
    texts = {node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)}
    names = {getattr(node, field, "") for node in nodes for field in ("id", "attr", "module", "name")}
    return References(files=named_files(texts, [str(file.parent)]), words=telling_words(names, texts))


def _saved(file: Path) -> tuple[Fingerprint, References]:
    for line in file.read_bytes().split(b"\n", 2)[1:2]:
        with suppress(msgspec.DecodeError):
            return msgspec.json.decode(line.removeprefix(MARK.encode()), type=tuple[Fingerprint, References])
    return Fingerprint(), References()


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
            tree = None if (source := file.read_bytes()).startswith(SAVED.encode()) else ast.parse(source)
        except (OSError, SyntaxError, ValueError):  # whoever imports it will say what is wrong
            continue
        if tree and not _is_library(file, root):
            waiting += [(imported, root) for imported in _imported(tree, file, root)]
        yield file, tree


def _is_library(file: Path, root: Path) -> bool:
    ours = file.is_relative_to(Path(__file__).parents[1])
    return ours or root.name.endswith("-packages") or root == Path(os.__file__).parent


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


def _files(module: str, root: Path) -> list[Path]:
    path = root.joinpath(*module.split("."))
    return [file for file in (path / "__init__.py", Path(f"{path}.py")) if os.path.isfile(file)]
