"""Reads Python source without running it."""

from __future__ import annotations

import ast
import warnings
from collections.abc import Iterator

Function = ast.FunctionDef | ast.AsyncFunctionDef
Definition = Function | ast.ClassDef
Import = ast.Import | ast.ImportFrom


def parse(source: str) -> ast.Module:
    """Return the tree of a module. Raise SyntaxError for whatever keeps it from being compiled."""
    with warnings.catch_warnings(action="ignore"):
        try:
            compile(source, "source", "exec", dont_inherit=True)  # the parser alone allows `return` anywhere
            return ast.parse(source)
        except (ValueError, RecursionError, MemoryError) as error:
            raise SyntaxError(str(error) or "too deeply nested") from None


def statements(source: str) -> list[ast.stmt]:
    """Return the statements of a module, or none if it is not Python."""
    try:
        return parse(source).body
    except SyntaxError:
        return []


def walk(*trees: ast.AST) -> Iterator[ast.AST]:
    for tree in trees:
        yield from ast.walk(tree)


def used_names(*trees: ast.AST) -> set[str]:
    return {node.id for node in walk(*trees) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load)}


def bound_names(*trees: ast.AST) -> set[str]:
    """Return the names that get a value in any scope."""
    names = set()
    for node in walk(*trees):
        match node:
            case ast.Name(id=name, ctx=ast.Store()) | ast.arg(arg=name):
                names.add(name)
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                names.add(node.name)
            case ast.alias():
                names.add(node.asname or node.name.partition(".")[0])
    return names


def imported_names(nodes: list[ast.AST]) -> set[str]:
    return bound_names(*(node for node in nodes if isinstance(node, Import)))


def packages(statement: Import) -> set[str]:
    """Return the top-level packages from which a statement imports."""
    if isinstance(statement, ast.ImportFrom):
        return {(statement.module or "").partition(".")[0]}
    return {alias.name.partition(".")[0] for alias in statement.names}


def free_names(*trees: ast.AST) -> set[str]:
    """Return the names that have to come from elsewhere, built-in ones included."""
    return used_names(*trees) - bound_names(*trees)


def is_stub(node: ast.stmt) -> bool:
    """Return whether a function is yet to be written, or a class ends with such a function."""
    if isinstance(node, ast.ClassDef):
        return is_stub(node.body[-1])
    return isinstance(node, Function) and all(
        isinstance(line, ast.Pass | Import) or (isinstance(line, ast.Expr) and isinstance(line.value, ast.Constant))
        for line in node.body
    )


def body_indent(starter: str) -> str:
    """Return the indentation with which the last function of unfinished code continues."""
    last = starter.rstrip().rpartition("\n")[2]
    indent = last[: len(last) - len(last.lstrip())]
    if last.endswith(":"):
        return indent + "    "
    node: ast.AST = ast.Module(statements(starter), [])
    while isinstance(node, ast.Module | Definition) and node.body:
        node = node.body[-1]
    return indent if "\t" in indent else " " * getattr(node, "col_offset", len(indent))


def starter_statements(starter: str) -> list[ast.stmt]:
    """Return the statements of code whose last function may lack its body."""
    return statements(starter) or statements(f"{starter.rstrip()}\n{body_indent(starter)}pass" * bool(starter.strip()))
