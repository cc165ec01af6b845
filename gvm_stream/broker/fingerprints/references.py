"""The files and services that code refers to, as far as its names and texts show them."""

from __future__ import annotations

import ast
import os
import re
from collections import Counter
from collections.abc import Collection, Iterable
from pathlib import Path

from gvm_stream.broker.fingerprints.fingerprint import Fingerprint, References, file_checksum

WRITES = frozenset({
    "FileHandler", "basicConfig", "dump", "save", "savetxt", "shelve", "sqlite3", "to_csv", "to_json", "to_parquet",
    "write", "write_bytes", "write_text", "writelines", "writerow", "writerows",
})  # fmt: skip
"""Names that show that code may write files."""
WRITING_MODES = frozenset({"a", "a+", "ab", "at", "w", "w+", "wb", "wt"})
SERVICES = frozenset({
    "aiohttp", "anthropic", "environ", "from_pretrained", "getenv", "glob", "httpx", "iterdir", "listdir", "litellm",
    "load_dataset", "openai", "requests", "rglob", "socket", "subprocess", "urlopen",
    "__import__", "import_module", "load_from_disk", "run_module", "run_path", "scandir", "spec_from_file_location",
})  # fmt: skip
"""Names by which code gets values that have no checksum."""
COMMANDS = frozenset({"popen", "system"})
"""Those of `os`, which are also common words."""
READS = frozenset({
    "genfromtxt", "loadtxt", "open", "read_bytes", "read_csv", "read_excel", "read_json", "read_parquet", "read_pickle",
    "read_text",
})  # fmt: skip
PART_OF_FILE_NAME = re.compile(r"(|[_-]\w*|\S{0,200}(\}|%[sd])\w*)\.(csv|jsonl?|np[yz]|parquet|pkl|pt|tsv|txt|ya?ml)")
COMPUTED = "a computed file name"
"""The entry of `References.words` for code that has such a part."""
FILE_NAME = re.compile(r"[^\n\0]{1,1000}\.[A-Za-z]\w{0,11}")
MAX_NAMES = 1000
"""Largest number of texts that are tried as paths."""


def references_of(names: Counter[str], constants: set[str], texts: set[str], folders: Iterable[str]) -> References:
    """Return the references of code with these names and constants. `texts` also has the values that it reads."""
    words = names.keys() & (WRITES | SERVICES | (COMMANDS if "os" in names else set()))
    words |= {"write"} if "open" in names and constants & WRITING_MODES else set()
    words |= {COMPUTED} if any(map(PART_OF_FILE_NAME.fullmatch, constants)) else set()
    return References(files=named_files(texts, folders), words=words, reads=sum(names[name] for name in READS))


def references_in(tree: ast.Module, file: Path) -> References:
    nodes, texts = list(ast.walk(tree)), texts_in(tree)
    names = Counter(getattr(node, field, "") for node in nodes for field in ("id", "attr", "module", "name"))
    if not any(isinstance(node, ast.keyword) and node.arg == "filename" for node in nodes):
        del names["basicConfig"]
    return references_of(names, texts, texts, [str(file.parent)])


def texts_in(tree: ast.Module) -> set[str]:
    return {node.value for node in ast.walk(tree) if isinstance(node, ast.Constant) and isinstance(node.value, str)}


def named_folders(texts: Collection[str], folders: Iterable[str]) -> set[str]:
    """Return the current folder, `folders`, and those that `texts` name in them."""
    roots, texts = {"", *folders}, texts if len(texts) <= MAX_NAMES else ()
    return roots | {path for root in roots for text in texts if os.path.isdir(path := os.path.join(root, text))}


def named_files(texts: Collection[str], folders: Iterable[str]) -> set[str]:
    """Return the files that `texts` name in the `named_folders`."""
    names = sorted(filter(FILE_NAME.fullmatch, texts))[:MAX_NAMES]
    roots = named_folders(texts, folders) if names else ()
    paths = {os.path.abspath(os.path.join(root, os.path.expanduser(name))) for root in roots for name in names}
    return {path for path in paths if os.path.isfile(path) and not path.endswith(".py")}


def references_fingerprint(references: References) -> Fingerprint:
    outside = references.words & (SERVICES | COMMANDS)
    found = Fingerprint(unknown={f"what the code gets from `{word}`" for word in outside})
    if references.reads > len(references.files) or COMPUTED in references.words:
        found.unknown.add("the files that the code opens")
    for file in filter(os.path.isfile, map(Path, sorted(references.files))):
        if file.stem in ("config", "report") and os.path.isdir(file.with_name("allocator")):  # a run writes it
            continue
        if references.words & WRITES or file.suffix == ".log":
            found.add(Fingerprint(state={f"{file.name} (which the code itself may write)": file_checksum(file)}))
        else:
            found.add(Fingerprint(parts={file.name: file_checksum(file)}))
    return found
