"""Decides which variables of the tests are those of the program, as `count` is in `count = 0; assert step() == 1`.

The program can read and change such a variable. So it must hold neither an expected value nor the outcome of a test.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator

from gvm_stream.verify.code.syntax import Definition, Import, bound_names, used_names, walk

PLAIN_FUNCTIONS = {"Counter", "defaultdict", "deque", "dict", "int", "len", "list", "set", "sorted", "sum", "tuple"}
"""A value that uses no other names is a constant."""
READ_BY_TEXT = {"eval", "exec", "locals", "vars"}


def assigned_variables(nodes: list[ast.AST], given: list[ast.stmt]) -> set[str]:
    """Return the names that the tests only ever assign, and that mean nothing to pytest or the prompt's helpers."""
    names = [node for node in nodes if isinstance(node, ast.Name)]
    assigned = {name.id for name in names if isinstance(name.ctx, ast.Store)}
    assigned -= {name.id for name in names if isinstance(name.ctx, ast.Del)}
    assigned -= {node.name for node in nodes if isinstance(node, Definition)}
    assigned -= bound_names(*(node for node in nodes if isinstance(node, Import))) | used_names(*given)
    return {name for name in assigned if not name.startswith(("__", "test", "Test", "pytest"))}


def meant_for_program(variables: set[str], nodes: list[ast.AST]) -> set[str]:
    """Return the variables that would be pointless if they were the tests' own: those that the tests never read, and
    those that they only reset to one constant and check against constants."""
    names = [node for node in nodes if isinstance(node, ast.Name)]
    read = {name.id for name in names if isinstance(name.ctx, ast.Load)}
    if read & READ_BY_TEXT:
        return set()
    checks = [check for check in _checks(nodes) if len(used_names(*check) - PLAIN_FUNCTIONS) == 1]
    harmless = {node for check in checks for node in walk(*check)}
    constants: dict[str, str] = {}
    for node in nodes:
        if isinstance(node, ast.Assign) and used_names(node.value) <= PLAIN_FUNCTIONS:
            for target in node.targets:
                if isinstance(target, ast.Name) and target.id in variables:
                    constant = ast.dump(node.value)
                    if constants.setdefault(target.id, constant) == constant:
                        harmless.add(target)
    return variables - (read & (PLAIN_FUNCTIONS | {name.id for name in names if name not in harmless}))


def _checks(nodes: list[ast.AST]) -> Iterator[list[ast.expr]]:
    """Yield the expressions of each thing that is asserted."""
    for node in nodes:
        match node:
            case ast.Assert(ast.BoolOp(ast.And(), conditions)):
                yield from ([condition] for condition in conditions)
            case ast.Assert(condition):
                yield [condition]
            case ast.Call(ast.Attribute(attr=method), arguments) if method.startswith("assert"):
                yield arguments
