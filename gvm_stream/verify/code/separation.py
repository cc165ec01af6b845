"""Decides whether test code can run in a process of its own, and which names it then takes from the program.

Tests that only call the program and look at the results can. Those that reach into its interpreter cannot, for example
to replace a function or to capture what it prints. The gold answer alone decides, so no program has a say.
"""

from __future__ import annotations

import ast
import builtins
import sys
from typing import NamedTuple

from gvm_stream.verify.code.jail.runner import PROGRAM_MODULES
from gvm_stream.verify.code.syntax import (
    Definition,
    Function,
    Import,
    bound_names,
    imported_names,
    is_stub,
    packages,
    used_names,
    walk,
)
from gvm_stream.verify.code.variables import assigned_variables, meant_for_program

_MODULES = """
    __future__ abc array bisect cmath collections contextlib copy dataclasses datetime decimal enum fractions functools
    heapq io itertools json math numbers numpy operator os pathlib pytest random re statistics string sys tempfile
    textwrap time traceback types typing unittest
"""
MODULES_APART = {*_MODULES.split(), *PROGRAM_MODULES}
"""Modules that tests may import and still run apart. Others may need the program's objects themselves."""
_MEMBERS = """
    mock stdin stdout redirect_stdout redirect_stderr warns assertWarns assertWarnsRegex assertLogs assertNoLogs
    IsolatedAsyncioTestCase seed environ chdir argv modules setrecursionlimit getsizeof getcontext localcontext
    setcontext asdict astuple is_dataclass __code__ __defaults__
"""
MEMBERS_TOGETHER = set(_MEMBERS.split())
"""Attributes and imported names with which tests change or observe the interpreter that they are in."""
NAMES_TOGETHER = {"monkeypatch", "capsys", "capfd", "caplog", "recwarn", "globals", "__builtins__"}
USUAL_MODULES = {
    **{name: name for name in ("cmath", "collections", "functools", "itertools", "math", "numpy", "random", "re")},
    "np": "numpy as np",
}
"""Modules that tests use without importing them, because solutions do. They get the real ones."""


class Separation(NamedTuple):
    replaceable: list[str]
    """Names that are built in or given, and that the tests take from the program nevertheless if it has them."""
    modules: list[str]
    """What is imported for the tests."""
    lent: list[str]
    """The statements of the tests that the program gets too: imports, and classes that only hold data."""
    shared: list[str]
    """Names of the classes that both processes define."""
    assigned: list[str]
    """Variables that the tests assign. One is the program's once they have read it from the program."""
    forwarded: list[str]
    """Those among them that are the program's from the start, if it has them."""


def separation(
    tests: ast.Module, nodes: list[ast.AST], given: list[ast.stmt], entry: str, names: set[str]
) -> Separation | None:
    """Return how to run the tests apart from the program, or None if they need its interpreter. `nodes` are all nodes
    of the tests, and `names` those that they use and do not define."""
    imported = imported_names(nodes)
    if any(_needs_program_interpreter(node, imported, names) for node in nodes) or _reads_state(given, names):
        return None
    if any(_is_unusual_library(node) and bound_names(node) & names for node in given):
        return None
    modules = {name for name in names.intersection(USUAL_MODULES) if _is_used_as_module(name, nodes)}
    known = {*dir(builtins), *bound_names(*given), *modules}
    if entry or names - known:
        # A program must not bring its own `abs` or `sorted`, or its own version of a helper of the prompt.
        definitions = [node for node in given if isinstance(node, Definition)]
        replaceable = {node.name for node in definitions if _is_unfinished(node) or _has_state(node, nodes)}
        replaceable |= {entry}.intersection(known)
    else:  # the task is to write one of them anew
        replaceable = names - modules
    records = [node for node in tests.body if isinstance(node, ast.ClassDef) and _is_record(node)]
    if any(_has_state(record, nodes) for record in records):
        return None
    imports = [node for node in tests.body if isinstance(node, Import) and not packages(node) & {*PROGRAM_MODULES}]
    classes = {node.name for node in (*given, *records) if isinstance(node, ast.ClassDef)}
    assigned = assigned_variables(nodes, given)
    return Separation(
        replaceable=sorted(replaceable),
        modules=[USUAL_MODULES[name] for name in sorted(modules - bound_names(*given))],
        lent=[ast.unparse(node) for node in (*imports, *records)],
        shared=sorted(classes - replaceable),
        assigned=sorted(assigned),
        forwarded=sorted(meant_for_program(assigned, nodes)),
    )


def _needs_program_interpreter(node: ast.AST, imported: set[str], names: set[str]) -> bool:
    match node:
        case ast.Import() | ast.ImportFrom():
            dotted = [getattr(node, "module", None) or "", *(alias.name for alias in node.names)]
            parts = {part for name in dotted for part in name.split(".")}
            return not packages(node) <= MODULES_APART or bool(parts & MEMBERS_TOGETHER)
        case ast.Attribute(ast.Name(owner), _, ast.Store()):  # it may replace a function of a module
            return owner in imported
        case ast.Attribute(attr=name):
            return name in MEMBERS_TOGETHER
        case ast.Name(name):
            return name in NAMES_TOGETHER and name in names
        case ast.arg(name):
            return name in NAMES_TOGETHER
        case ast.ClassDef(bases=bases):  # a subclass of the program's class
            return bool(used_names(*bases) & {*names.difference(dir(builtins)), *PROGRAM_MODULES})
    return isinstance(node, ast.Await | ast.AsyncFor | ast.AsyncWith)


def _is_unusual_library(statement: ast.stmt) -> bool:
    """Its functions may be compiled, and accept no proxy in place of an object."""
    return isinstance(statement, Import) and bool(packages(statement) - MODULES_APART - sys.stdlib_module_names)


def _reads_state(given: list[ast.stmt], names: set[str]) -> bool:
    """Return whether the tests, or the helpers of the prompt, use a variable of it that the program may change."""
    variables = {name for node in walk(*given) if isinstance(node, ast.Global) for name in node.names}
    for statement in given:
        if isinstance(statement, ast.Assign | ast.AnnAssign) and any(map(_may_be_mutable, walk(statement))):
            variables |= bound_names(statement)
    return bool(variables & (names | used_names(*given)))


def _has_state(definition: Definition, tests: list[ast.AST]) -> bool:
    """Return whether a class or a function holds values that may change, so that it must not exist twice."""
    signatures = [node for node in walk(definition) if isinstance(node, ast.arguments)]
    defaults = [value for each in signatures for value in (*each.defaults, *each.kw_defaults) if value]
    variables = _class_variables(definition)
    if any(map(_may_be_mutable, walk(*defaults, *variables.values()))):
        return True
    assigned = [node for node in walk(definition) if isinstance(getattr(node, "ctx", None), ast.Store)]
    owners = (definition.name, "cls", "type(self)", "self.__class__")
    return any(
        isinstance(node, ast.Attribute) and node.attr in variables and ast.unparse(node.value) in owners
        for node in (*tests, *assigned)
    )


def _class_variables(definition: Definition) -> dict[str, ast.expr]:
    """The members of an enum and the fields of a dataclass or a named tuple are not among them."""
    if not isinstance(definition, ast.ClassDef) or any(
        ast.unparse(base).endswith(("Enum", "Flag", "NamedTuple")) for base in definition.bases
    ):
        return {}
    variables = {}
    for node in definition.body:
        match node:
            case ast.Assign([ast.Name(name), *_], value) if not name.startswith("__"):
                variables[name] = value
            case ast.AnnAssign(ast.Name(name), annotation, ast.expr() as value):
                if not definition.decorator_list or "ClassVar" in ast.unparse(annotation):
                    variables[name] = value
    return variables


def _may_be_mutable(node: ast.AST) -> bool:
    if isinstance(node, ast.Call):
        return ast.unparse(node.func) not in ("float", "int", "TypeVar")
    return isinstance(node, ast.List | ast.Dict | ast.Set | ast.ListComp | ast.DictComp | ast.SetComp)


def _is_used_as_module(name: str, nodes: list[ast.AST]) -> bool:
    uses = [node for node in nodes if isinstance(node, ast.Name) and node.id == name]
    owners = {node.value for node in nodes if isinstance(node, ast.Attribute)}
    return owners.issuperset(uses)


def _is_unfinished(definition: Definition) -> bool:
    has_stub = any(is_stub(node) for node in walk(definition) if isinstance(node, Function))
    return has_stub or "NotImplementedError" in used_names(definition)


def _is_record(cls: ast.ClassDef) -> bool:
    """Return whether a class of the tests only holds data, like the node of a list. It tells no expected value."""
    methods = {node.name for node in cls.body if isinstance(node, Function)}
    has_instances = bool(methods or cls.bases or cls.decorator_list)
    return has_instances and "Test" not in cls.name and all(name.startswith("__") for name in methods)
