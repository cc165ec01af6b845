"""The structure of the package and of its tests."""

import ast
import re
from collections import defaultdict
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import gvm_stream
from tests.support import ROOT

PACKAGE = Path(gvm_stream.__path__[0])
SOURCES = {path: path.read_text() for path in PACKAGE.rglob("*.py")}
DOWNWARDS = (
    "__init__ __main__ vllm_plugin learner.__main__",
    "commands api",
    "runner",
    "forks",
    "producers broker learner",
    "stream",
    "tasks",
    "verify methods",
    "config",
    "estimators models integrations",
    "allocator",
    "common",
    "dependencies",
)
"""The entry points, and the folders of docs/architecture.md. Each imports from lower rows only."""
LEVEL = {name: level for level, names in enumerate(DOWNWARDS) for name in names.split()}
PART_OF = {"errors": "common", "sample": "common"}
"""These files are loose because users import them by these paths."""


@cache
def trees() -> dict[Path, ast.Module]:
    return {path: ast.parse(text) for path, text in SOURCES.items()}


def folder_of(path: Path) -> str:
    return path.relative_to(PACKAGE).parts[0].removesuffix(".py")


def imported(tree: ast.AST) -> set[str]:
    """Modules that a file imports, whole or in parts, inside functions and for types too."""
    found = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and not node.level:
            found |= {f"{node.module}.{alias.name}" for alias in node.names}
    return found


def module_of(path: Path) -> str:
    return ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts).removesuffix(".__init__")


def layer_of(name: str) -> str:
    """The entry of `DOWNWARDS` for a dotted name."""
    first, *rest = name.split(".")[1:] or ["__init__"]
    inner = ".".join([first, *rest[:1]])
    return inner if inner in LEVEL else PART_OF.get(first, first)


def test_imports_go_downwards_only():
    wrong = []
    for path, tree in trees().items():
        own = layer_of(module_of(path))
        others = {layer_of(name) for name in imported(tree) if name.startswith("gvm_stream.")} - {own}
        wrong += [f"{path.relative_to(PACKAGE)} imports {name}" for name in others if LEVEL[name] <= LEVEL[own]]
    assert wrong == []


def test_no_modules_import_each_other_in_a_circle_while_they_load():
    modules, graph = {module_of(path) for path in SOURCES}, {}
    for path, tree in trees().items():
        names = {name for node in tree.body if isinstance(node, ast.Import | ast.ImportFrom) for name in imported(node)}
        graph[module_of(path)] = {name if name in modules else name.rpartition(".")[0] for name in names} & modules
    TopologicalSorter(graph).prepare()


def test_no_modules_of_the_allocator_or_the_broker_need_each_other_even_for_types():
    inside = {path: module_of(path) for path in SOURCES if folder_of(path) in ("allocator", "broker")}
    modules, graph = set(inside.values()), {}
    for path, module in inside.items():
        names = imported(trees()[path])
        graph[module] = {name if name in modules else name.rpartition(".")[0] for name in names} & modules
    TopologicalSorter(graph).prepare()


def test_the_default_policy_and_the_shared_core_import_nothing_of_other_policies():
    folder = PACKAGE / "allocator"
    core = [folder / f"{name}.py" for name in ("scheduler", "planner", "open_group", "closing", "policies/base")]
    for path in [*core, *(path for name in ("adaptive", "selection") for path in (folder / name).glob("*.py"))]:
        assert [name for name in imported(trees()[path]) if ".published" in name] == [], path


def test_the_scheduler_does_not_ask_what_a_policy_can_do():
    files = [PACKAGE / "allocator" / f"{name}.py" for name in ("scheduler", "open_group", "closing", "carry_over")]
    assert [path.name for path in files if re.search(r"capabilities|\.policy\b", SOURCES[path])] == []


def test_the_processes_name_no_optional_method():
    words = re.compile(
        "teacher|distill|lesson|extra_?answer|remax|brpo|solution_(starts|after)|critic|rout(ers|ed)|gvpo"
    )
    found = set()
    for path, tree in trees().items():
        if folder_of(path) in ("producers", "learner", "broker") or path.parent.name == "protocol":
            names = {getattr(node, "id", "") or getattr(node, "attr", "") for node in ast.walk(tree)} | imported(tree)
            found |= {(path.name, name) for name in names if words.search(name.lower()) or "demonstrations" in name}
    assert found == set()


def test_signs_of_ids_and_of_span_versions_are_read_at_the_wire_only():
    sign = re.compile(r"(rollout_id|\.id) (<|>|>=) 0|spans if (v|version) ")
    assert {path.name for path, text in SOURCES.items() if sign.search(text) and path.parent.name != "protocol"} <= {
        "sample.py"
    }


def test_only_the_inside_of_the_sandbox_has_relative_imports():
    relative = {
        path.parent.name
        for path, tree in trees().items()
        if any(isinstance(node, ast.ImportFrom) and node.level for node in ast.walk(tree))
    }
    assert relative == {"jail"}


def test_no_two_classes_share_a_name():
    files = defaultdict(list)
    for path, tree in trees().items():
        for node in ast.walk(tree):
            if isinstance(node, ast.ClassDef):
                files[node.name].append(path.name)
    assert {name: found for name, found in files.items() if len(found) > 1} == {}


def test_every_folder_and_loose_file_has_its_place():
    assert {folder_of(path) for path in SOURCES} == {name for name in (*LEVEL, *PART_OF) if "." not in name}


def test_the_manual_lists_the_folders_in_the_order_of_their_imports():
    rows = re.findall(r"^\| `(\w+)/` \|", (ROOT / "docs" / "architecture.md").read_text(), re.MULTILINE)
    assert rows == [name for name in LEVEL if (PACKAGE / name).is_dir()]


def test_every_folder_says_what_it_is_for():
    assert [path for path, tree in trees().items() if path.stem == "__init__" and not ast.get_docstring(tree)] == []


def test_tests_mirror_the_package_and_share_code_through_support_only():
    for path in (ROOT / "tests").rglob("*.py"):
        folder = path.parent.relative_to(ROOT / "tests")
        if folder.parts[:1] != ("support",):
            assert (PACKAGE / folder).is_dir() or folder.name in ("end_to_end", "docs"), path
            assert path.stem.startswith("test_") or path.stem in ("__init__", "conftest"), path
        shared = [name for name in imported(ast.parse(path.read_text())) if name.startswith("tests.")]
        assert all(name.startswith("tests.support") for name in shared), path


def test_nothing_advises_to_install_the_package_by_its_name():
    files = [*SOURCES, *(ROOT / "examples").glob("*.*"), *(ROOT / "benchmarks").rglob("*.py")]
    assert [path for path in files if re.search(r"""install ["']?gvm-stream|gvm-stream\[""", path.read_text())] == []
