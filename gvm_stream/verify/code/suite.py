"""Prepares test code for the sandbox: finds the tests that it only defines, and keeps it from ending before them."""

from __future__ import annotations

import ast
import builtins
import re
import sys
import warnings
from importlib.machinery import PathFinder
from types import CodeType
from typing import NamedTuple

from gvm_stream.verify.code.jail.runner import PROGRAM_MODULES
from gvm_stream.verify.code.separation import separation
from gvm_stream.verify.code.syntax import Function, Import, bound_names, imported_names, parse, used_names, walk
from gvm_stream.verify.code.visible import libraries

_CAN_FAIL = re.compile(r"assert|raise|exit|quit|fail", re.IGNORECASE)
_PYTEST = re.compile(r"@(?:pytest\.|mark\.|fixture)|def setup_(?:method|class|function|module)\b")


class Suite(NamedTuple):
    code: CodeType
    functions: dict[str, bool]
    """Functions to call unless the code has done so, each with whether it takes the function under test."""
    classes: list[str]
    pytest: bool
    """Whether the tests need fixtures or marks, so that only pytest can run them."""
    names: set[str]
    """Names that the code takes from the program, or from the built-in ones."""
    compared: set[str]
    """Functions of the program whose result is certain to be compared with a value."""
    apart: dict[str, list[str]] | None
    """The members of `Separation` if the tests run in a process of their own."""


def read_suite(source: str, entry: str, given: list[ast.stmt]) -> Suite:
    """Raise ValueError if the tests cannot be run. `given` are the statements that the program starts with."""
    try:
        tree = parse(source)
    except SyntaxError as error:
        raise ValueError(f"the test code is not Python: {error.msg} in line {error.lineno or 1}") from None
    used = used_names(tree)
    if not used or not _CAN_FAIL.search(source):
        raise ValueError("the test code asserts nothing about a program")
    nodes, bound = list(walk(tree)), bound_names(tree)
    _require_imports(tree)
    names = (used - bound) | _from_program(nodes)
    functions, pytest = {}, bool(_PYTEST.search(source))
    for node in tree.body:
        if not isinstance(node, Function):
            continue
        parameters = [each.arg for each in (*node.args.posonlyargs, *node.args.args)]
        required = parameters[: len(parameters) - len(node.args.defaults)]
        is_test, unused = node.name.startswith("test"), node.name not in used
        if required == ["candidate"] or (node.name == "check" and len(required) == 1):
            if entry and (unused or node.name == "check"):
                functions[node.name] = True
            elif unused:
                raise ValueError(f"nothing calls {node.name}({required[0]}); name the function under test as entry")
        elif required:
            pytest |= is_test and unused
        elif is_test or (unused and not node.decorator_list and _runs_tests(node)):
            functions[node.name] = False
        if node.name in functions:
            node.body.insert(0, ast.parse(f"__called__({node.name!r})").body[0])
    if pytest:
        _require("pytest")
    compared = set() if "*" in bound else _compared(tree, functions, entry) - bound
    imports_main = bool(re.search(r"from (?:unittest|pytest) import .*\bmain\b", source))
    apart = separation(tree, nodes, given, entry, names)
    for part in nodes:
        _rewrite(part, imports_main=imports_main)
    if apart is None:
        of_the_program = names.difference(dir(builtins)) | {entry, "candidate", *PROGRAM_MODULES}
        _CheckResults(of_the_program, imported_names(nodes)).visit(tree)
    classes = [node.name for node in tree.body if isinstance(node, ast.ClassDef)]
    with warnings.catch_warnings(action="ignore"):
        code = compile(tree, "tests.py", "exec", dont_inherit=True, optimize=0)
    return Suite(code, functions, classes, pytest, names, compared, apart._asdict() if apart else None)


def _compared(tree: ast.Module, functions: dict[str, bool], entry: str) -> set[str]:
    """Return each f of `assert f(...) == literal` in test code so plain that it cannot pass without these lines."""
    found = set()
    bodies = [tree.body]
    defined = [node for node in tree.body if isinstance(node, Function)]
    if len({node.name for node in defined}) == len(defined):
        bodies += [node.body[1:] for node in defined if node.name in functions and not node.decorator_list]
    for body in bodies:
        if not all(isinstance(node, ast.Assert | Import | Function) for node in body):
            break
        for node in body:
            match node:
                case ast.Assert(ast.Compare(ast.Call(ast.Name(name)), [ast.Eq()], [value])):
                    if not used_names(value) and ast.unparse(value) != "None":
                        found.add(entry if name == "candidate" else name)
    return found


def _runs_tests(function: Function) -> bool:
    return bool(re.search("main|test|check", function.name)) or any(isinstance(n, ast.Assert) for n in walk(function))


def _require_imports(tree: ast.Module) -> None:
    """Raise ValueError if a module is missing."""
    for node in tree.body:
        if isinstance(node, ast.Import):
            for alias in node.names:
                _require(alias.name)
        elif isinstance(node, ast.ImportFrom):
            _require(node.module or "")


def _from_program(nodes: list[ast.AST]) -> set[str]:
    """Return the names that are imported from the program."""
    names = set()
    for part in nodes:
        match part:
            case ast.ImportFrom(module) if module in PROGRAM_MODULES:
                names |= {alias.name for alias in part.names} - {"*"}
            case ast.Attribute(ast.Name(module), name) if module in PROGRAM_MODULES:
                names.add(name)
    return names


def _require(module: str) -> None:
    package = module.partition(".")[0]
    if package not in {*PROGRAM_MODULES, *sys.stdlib_module_names} and not PathFinder.find_spec(package, libraries()):
        raise ValueError(f"the test code needs the module {package!r}, which is not installed")


def _rewrite(node: ast.AST, *, imports_main: bool) -> None:
    """Hand exits, calls of test runners, and comparisons with floats to their functions in `jail/testing.py`."""

    def name(text: str) -> ast.Name:
        return ast.copy_location(ast.Name(text, ast.Load()), node)

    match node:
        case ast.Call(ast.Name("exit" | "quit" | "SystemExit") | ast.Attribute(ast.Name("sys"), "exit")):
            node.func = name("__end__")
        case ast.Call(ast.Attribute(ast.Name("unittest" | "pytest"), "main")):
            if all(keyword.arg != "exit" for keyword in node.keywords):  # otherwise the code may use the result
                node.func = name("__later__")
        case ast.Call(ast.Name("main")) if imports_main:
            node.func = name("__later__")
        case ast.Assert(ast.Compare(got, [ast.Eq()], [expected])) if not used_names(expected):
            if any(isinstance(part, ast.Constant) and isinstance(part.value, float) for part in walk(expected)):
                node.test = ast.copy_location(ast.Call(name("__close__"), [got, expected], []), node)


class _CheckResults(ast.NodeTransformer):
    """Hands the results of the calls that may be the program's to `checked` of `jail/testing.py`."""

    def __init__(self, of_the_program: set[str], imported: set[str]) -> None:
        self._of_the_program, self._imported = of_the_program, imported

    def visit_Call(self, node: ast.Call) -> ast.AST:
        names = used_names(node.func)
        is_method = isinstance(node.func, ast.Attribute) and not names <= self._imported
        return self._checked(node) if is_method or names & self._of_the_program else self.generic_visit(node)

    def visit_Await(self, node: ast.Await) -> ast.AST:
        return self._checked(node)

    def _checked(self, node: ast.expr) -> ast.AST:
        self.generic_visit(node)
        name = ast.copy_location(ast.Name("__checked__", ast.Load()), node)
        return ast.copy_location(ast.Call(name, [node], []), node)
