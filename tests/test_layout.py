"""The folders of the package: imports go one way, and what has moved is still found where it was."""

import ast
import os
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

import gvm_stream
from gvm_stream.moved import MOVED, RENAMED, find

ROOT = Path(gvm_stream.__path__[0])
DOWNWARDS = (
    ("cli", "vllm_plugin"),
    ("commands",),
    ("producers",),
    ("learner",),
    ("broker",),
    ("weights",),
    ("wire",),
    ("metrics",),
    ("data",),
    ("environments",),
    ("verify",),
    ("config",),
    ("models",),
    ("estimators",),
    ("integrations",),
    ("allocator",),
    (
        "errors",
        "files",
        "installed",
        "logs",
        "process",
        "program",
        "rewards",
        "user_code",
        "moved",
        "unmatched",
        "children",
    ),
)
"""The folders and modules of docs/architecture.md, each above those that it may import."""
LEVEL = {name: level for level, names in enumerate(DOWNWARDS) for name in names}
MOST_FILES = 22


def imported(path: Path) -> set[str]:
    """Folders and modules of the package that a file imports, whole or in parts, inside functions and for types too."""
    found = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path} has a relative import"
            names = [f"{node.module}.{alias.name}" for alias in node.names]
        else:
            continue
        found |= {name.split(".")[1] for name in names if name.startswith("gvm_stream.")}
    return found


def test_imports_go_downwards_only() -> None:
    upwards = []
    for path in ROOT.rglob("*.py"):
        own = path.relative_to(ROOT).parts[0].removesuffix(".py")
        if path.name == "__main__.py":
            own = "cli"  # a program of its own, which nothing imports
        if own == "__init__":
            continue
        upwards += [f"{path.relative_to(ROOT)} imports {n}" for n in imported(path) if LEVEL[n] < LEVEL[own]]
    assert upwards == []


def test_every_folder_has_its_place_and_can_be_taken_in() -> None:
    folders = [folder for folder in ROOT.rglob("*") if folder.is_dir() and folder.name != "__pycache__"]
    assert {folder.name for folder in folders if folder.parent == ROOT} <= LEVEL.keys()
    assert {folder: n for folder in folders if (n := len(list(folder.glob("*.py")))) > MOST_FILES} == {}


@pytest.mark.parametrize("old", MOVED)
def test_an_old_import_path_leads_to_the_module_itself(old: str) -> None:
    if "vllm" in MOVED[old] or "nccl" in MOVED[old]:
        pytest.skip("needs vLLM: test_vllm_engine.py")
    if old.endswith("__main__"):
        pytest.skip("is run, not imported")
    found, module = import_module(f"gvm_stream.{old}"), import_module(f"gvm_stream.{MOVED[old]}")
    assert found is module
    assert module.__spec__ is not None
    assert module.__spec__.name == module.__name__ == f"gvm_stream.{MOVED[old]}"


def test_an_old_module_can_be_run() -> None:
    environment = {**os.environ, "PYTHONPATH": str(ROOT.parent)}
    done = subprocess.run(
        [sys.executable, "-m", "gvm_stream.learner.weight_server"], capture_output=True, text=True, env=environment
    )
    assert done.stderr.endswith("ValueError: not enough values to unpack (expected 2, got 0)\n")


def test_an_old_module_has_what_it_had_by_its_old_names() -> None:
    for old, names in RENAMED.items():
        module = import_module(f"gvm_stream.{old}")
        for name, new in names.items():
            assert getattr(module, name) is find(new)
