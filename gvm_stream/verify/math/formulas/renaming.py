"""Renames the symbols whose names mean nothing: the arguments of a definition, and free constants."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import permutations

from gvm_stream.verify.math.formulas.node import Node
from gvm_stream.verify.math.formulas.values import symbols

_CONSTANT = re.compile(r"[cCkKABD](?:_\d)?")
_VARIABLES = frozenset(("x", "y", "z", "t", "u", "n", "\\theta"))
MAX_CONSTANTS = 4


def renamed(gold: Node, answer: Node) -> Iterator[Node]:
    """Yield the answer with the names of the gold answer, in each way that leaves its meaning as it is."""
    ours, theirs = _arguments(gold), _arguments(answer)
    if ours != theirs and _fit(ours, theirs, answer):
        answer = answer.replaced(dict(zip(theirs, ours, strict=True)))
        yield answer
    ours, theirs = _free_constants(gold), _free_constants(answer)
    usual = len(ours) > 1 or any(one.text[0] in "cCK" for one in (*ours, *theirs))
    if usual and len(ours) <= MAX_CONSTANTS and _fit(ours, theirs, answer):
        yield from (answer.replaced(dict(zip(theirs, order, strict=True))) for order in permutations(ours))


def _fit(ours: tuple[Node, ...], theirs: tuple[Node, ...], answer: Node) -> bool:
    """Return whether the names can be exchanged one for one, without taking one that the answer uses otherwise."""
    return 0 < len(ours) == len(theirs) and (set(ours) - set(theirs)).isdisjoint(answer.walk())


def _arguments(node: Node) -> tuple[Node, ...]:
    """Return the x and y of `f(x, y) = ...`."""
    found = node.args[0].args if node.head == "relation" and node.args[0].head == "call" else ()
    return found if len({one for one in found if one.head == "sym" and symbols(one)}) == len(found) else ()


def _free_constants(node: Node) -> tuple[Node, ...]:
    """Return the constants of a general solution: each occurs once, as a term or as the factor of a function."""
    value = node.args[-1] if node.head == "relation" and node.text == "=" else node
    if _VARIABLES.isdisjoint(symbols(node)) and value.args[-1:] not in [(Node("sym", text=name),) for name in "Cc"]:
        return ()
    parts = list(node.walk())
    terms = value.args if value.head == "+" else (value,)
    curved = any(part.head == "function" or (part.head == "^" and symbols(part.args[1])) for part in parts)
    found = [
        factor
        for term in terms
        for factor in _factors(term)
        if _CONSTANT.fullmatch(factor.text) and parts.count(factor) == 1 and len(parts) > 1
        if curved or factor.text[0] in "cC" or factor == terms[-1]
    ]
    return tuple(found)


def _factors(term: Node) -> list[Node]:
    if term.head in ("*", "/", "neg", "+"):
        return [factor for part in (term.args[:1] if term.head == "/" else term.args) for factor in _factors(part)]
    return [term] if term.head == "sym" else []
