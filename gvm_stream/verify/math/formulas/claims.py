"""Reads the values that a statement claims, with or without a name. `x = 2 or x = 3` claims two values of x, and `2, 3`
claims two values without a name."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from fractions import Fraction

import msgspec

from gvm_stream.verify.math.formulas.exact import fraction
from gvm_stream.verify.math.formulas.node import Node
from gvm_stream.verify.math.formulas.values import number, same_value, symbols
from gvm_stream.verify.math.numbers import Plain, decimal

_EMPTY = Node("sym", text="\\emptyset")
Same = Callable[[Node, Node], bool]


class Claim(msgspec.Struct, frozen=True):
    name: Node | None
    """The quantity that is said to have the value, or None if the statement gives only the value."""
    value: Node


def claims(node: Node) -> tuple[Claim, ...] | None:
    """Return all values that a statement claims, or None if it claims none. That is so for an equation, an inequality
    and a false chain of equalities."""
    found: list[Claim] = []
    for item in node.args if node.head == "list" else (node,):
        got = tuple(_claims_of(item))
        if not got:
            return None
        name = found[-1].name if found else None
        if name is not None and item.head != "relation":  # k = 3, 5, 9
            got = tuple(Claim(name, claim.value) if claim.name is None else claim for claim in got)
        found += got
    return tuple(found)


def _claims_of(item: Node) -> Iterator[Claim]:
    names: tuple[Node | None, ...] = (None,)
    if item.head == "relation":
        assigned = _assigned(item)
        if assigned is None:
            return
        names, item = assigned
        if item.head == "sequence" and names[0] is not None and names[0].head == "sequence":  # (x, y) = (1, 2)
            if len(names[0].args) == len(item.args):
                yield from (Claim(one, value) for one, value in zip(names[0].args, item.args, strict=True))
            return
    for name in names:
        for member in item.args if item.head == "set" and _EMPTY not in item.args else (item,):
            for value in signs(member):
                yield Claim(name, value)


def _assigned(relation: Node) -> tuple[tuple[Node | None, ...], Node] | None:
    """Return the names and the value of a chain of equalities, such as `x = 2 + 3 = 5`, `a = b = 2` or `3/4 ~ 0.75`.
    Return None if it is false or gives no value."""
    operators, members = relation.text.split(), list(relation.args)
    if set(operators) == {"in"} and len(members) == 2 and members[1].head == "set":
        return ((members[0],), members[1]) if is_name(members[0]) else None
    if not set(operators) <= {"=", "~"}:
        return None
    if is_name(members[-1]) and not symbols(members[0]):  # 5 = x
        members.reverse()
        operators.reverse()
    names: list[Node] = []
    while len(members) > 1 and is_name(members[0]) and not _occurs(members[0], members[1]):
        names.append(members.pop(0))
        operators.pop(0)
    if not names and symbols(members[0]) and len(members) == 2:
        return None
    for left, right, operator in zip(members, members[1:], operators, strict=False):
        if not (same_value(left, right) or (operator == "~" and approximates(left, right))):
            return None
    return tuple(names) or (None,), members[0] if operators else members[-1]


def _occurs(name: Node, value: Node) -> bool:
    return name in value.walk() if name.head == "call" else symbols(name) <= symbols(value)


def _same_name(one: Node, other: Node) -> bool:
    """`y` and `y(t)` name the same, but `y(0)` does not."""
    if {one.head, other.head} == {"sym", "call"}:
        return one.text == other.text and all(argument.head == "sym" for argument in one.args + other.args)
    return same_value(one, other)


def is_name(node: Node) -> bool:
    """Return whether a formula names a quantity, as x, f(x), AB and x + y do, but not 5 or 2x."""
    if node.head == "num" or node.head in ("relation", "set", "list"):
        return False
    if node.head in ("call", "mark", "text", "sym"):
        return node.head != "sym" or bool(symbols(node))
    return bool(symbols(node)) and all(map(is_name, node.args))


def approximates(exact: Node, rounded: Node) -> bool:
    """Return whether `rounded` is a decimal to which `exact` can be rounded or cut."""
    written = as_decimal(rounded)
    value = number(exact)
    if written is None or value is None or written.decimals is None:
        return False
    return bool(abs(value - number(rounded)) * 10**written.decimals <= 1)


def as_decimal(node: Node) -> Plain | None:
    """Return a number as it is written, a signed decimal or an exact value; None if it is not rational."""
    if node.head == "neg":
        inside = as_decimal(node.args[0])
        return inside and Plain(-inside.value, inside.decimals, inside.significant)
    if node.head == "num":
        return decimal(node.text)
    if node.head == "/" and node.args[1] == Node("num", text="100") and node.args[0].head in ("num", "neg"):
        percent = as_decimal(node.args[0])
        if percent is None or percent.decimals is None:
            return percent and Plain(percent.value / 100)
        return Plain(percent.value / 100, percent.decimals + 2, percent.significant)
    value: Fraction | None = fraction(node)
    return None if value is None else Plain(value)


def signs(node: Node) -> tuple[Node, ...]:
    """Return both values of a formula with plus-minus signs, first with the upper signs and then with the lower ones.
    Return a formula without such signs alone."""
    if not any(part.head in ("pm", "mp") for part in node.walk()):
        return (node,)
    return _signed(node, upper=True), _signed(node, upper=False)


def _signed(node: Node, *, upper: bool) -> Node:
    args = tuple(_signed(argument, upper=upper) for argument in node.args)
    if node.head in ("pm", "mp"):
        return args[0] if (node.head == "pm") == upper else Node("neg", args)
    return Node(node.head, args, node.text)


def same_claims(gold: tuple[Claim, ...], answer: tuple[Claim, ...], same: Same) -> bool:
    """Return whether the answer claims every value of the gold answer and no other. Names must be the same where both
    sides give one."""
    by_name = len({claim.name for claim in gold}) > 1, len({claim.name for claim in answer}) > 1
    unnamed = all(claim.name is None for claim in gold), all(claim.name is None for claim in answer)
    if (by_name[0] and unnamed[1]) or (by_name[1] and unnamed[0]):
        values = zip(gold, answer, strict=False)  # x = 1, y = 2 against 1, 2: in this order
        return len(gold) == len(answer) and all(same(one.value, other.value) for one, other in values)

    def match(one: Claim, other: Claim) -> bool:
        alike = one.name is None or other.name is None or _same_name(one.name, other.name)
        return alike and same(one.value, other.value)

    return all(any(match(one, other) for other in answer) for one in gold) and all(
        any(match(one, other) for one in gold) for other in answer
    )
