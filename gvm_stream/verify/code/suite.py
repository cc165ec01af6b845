"""Prepares test code for `runner.py`: finds the tests that it only defines, and keeps it from ending before them."""

from __future__ import annotations

import ast
import re
import sys
import warnings
from importlib.util import find_spec
from types import CodeType
from typing import NamedTuple

from gvm_stream.verify.code.runner import PROGRAM_MODULES
from gvm_stream.verify.code.syntax import Function, Import, bound_names, parse, used_names, walk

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


def read_suite(source: str, entry: str) -> Suite:
    """Raise ValueError if the tests cannot be run."""
    try:
        tree = parse(source)
    except SyntaxError as error:
        raise ValueError(f"the test code is not Python: {error.msg} in line {error.lineno or 1}") from None
    used = used_names(tree)
    if not used or not _CAN_FAIL.search(source):
        raise ValueError("the test code asserts nothing about a program")
    names = (used - bound_names(tree)) | _from_program(tree)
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
    compared = _compared(tree, functions, entry) - bound_names(tree)
    imports_main = bool(re.search(r"from (?:unittest|pytest) import .*\bmain\b", source))
    for part in walk(tree):
        _rewrite(part, imports_main=imports_main)
    classes = [node.name for node in tree.body if isinstance(node, ast.ClassDef)]
    with warnings.catch_warnings(action="ignore"):
        code = compile(tree, "tests.py", "exec", dont_inherit=True, optimize=0)
    return Suite(code, functions, classes, pytest, names, compared)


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
    stars = [n.module for n in walk(tree) if isinstance(n, ast.ImportFrom) and n.names[0].name == "*"]
    return set() if stars else found


def _runs_tests(function: Function) -> bool:
    return bool(re.search("main|test|check", function.name)) or any(isinstance(n, ast.Assert) for n in walk(function))


def _from_program(tree: ast.Module) -> set[str]:
    """Return the names that are imported from the program. Raise ValueError if another module is missing."""
    names = set()
    for node in tree.body:
        if isinstance(node, ast.Import):
            for alias in node.names:
                _require(alias.name)
        elif isinstance(node, ast.ImportFrom):
            _require(node.module or "")
    for part in walk(tree):
        match part:
            case ast.ImportFrom(module) if module in PROGRAM_MODULES:
                names |= {alias.name for alias in part.names} - {"*"}
            case ast.Attribute(ast.Name(module), name) if module in PROGRAM_MODULES:
                names.add(name)
    return names


def _require(module: str) -> None:
    package = module.partition(".")[0]
    if package not in PROGRAM_MODULES and package not in sys.modules and not find_spec(package):
        raise ValueError(f"the test code needs the module {package!r}, which is not installed")


def _rewrite(node: ast.AST, *, imports_main: bool) -> None:
    """Hand exits, calls of test runners, and comparisons with floats to the functions that `runner.py` has for them."""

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
