"""Multiplies matrices and vectors by factors and adds them, entry by entry."""

from __future__ import annotations

from collections.abc import Callable

from gvm_stream.verify.math.formulas.node import Node


def carried_out(node: Node) -> Node:
    """Return a formula in which each product of a number with a matrix, and each sum of matrices of the same shape, is
    replaced by one matrix."""
    if node.head not in ("*", "/", "neg", "+"):
        return node
    args = tuple(map(carried_out, node.args))
    node = Node(node.head, args, node.text)
    tables = [_is_table(argument) for argument in args]
    if node.head == "+":
        return _entrywise(args) if all(tables) and len({_shape(table) for table in args}) == 1 else node
    if sum(tables) != 1 or (node.head == "/" and tables[1]):
        return node
    position = tables.index(True)

    def scaled(entry: Node) -> Node:
        return Node(node.head, (*args[:position], entry, *args[position + 1 :]))

    return _each_entry(args[position], scaled)


def _is_table(node: Node) -> bool:
    return node.head == "matrix" or (node.head == "sequence" and node.text == "()")


def _shape(node: Node) -> tuple[object, ...]:
    return node.head, len(node.args), *(len(row.args) for row in node.args if row.head == "row")


def _each_entry(table: Node, change: Callable[[Node], Node]) -> Node:
    if table.head == "sequence":
        return Node("sequence", tuple(map(change, table.args)), table.text)
    return Node("matrix", tuple(Node("row", tuple(map(change, row.args))) for row in table.args))


def _entrywise(tables: tuple[Node, ...]) -> Node:
    """Return the sum of vectors, of matrices, or of their rows."""
    first, alike = tables[0], zip(*(table.args for table in tables), strict=True)
    if first.head == "matrix":
        return Node("matrix", tuple(map(_entrywise, alike)))
    return Node(first.head, tuple(Node("+", entries) for entries in alike), first.text)
