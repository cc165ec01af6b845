"""Decides whether two formulas say the same, with one rule for each kind of statement."""

from __future__ import annotations

from collections.abc import Callable
from fractions import Fraction
from itertools import product

from gvm_stream.config import MathSection
from gvm_stream.verify.math.formulas.claims import Claim, as_decimal, claims, same_claims
from gvm_stream.verify.math.formulas.exact import TooBig, fraction
from gvm_stream.verify.math.formulas.intervals import infinite, real_set, same_set
from gvm_stream.verify.math.formulas.matrices import carried_out
from gvm_stream.verify.math.formulas.node import Node
from gvm_stream.verify.math.formulas.renaming import renamed
from gvm_stream.verify.math.formulas.values import constant_ratio, number, same_value, symbols
from gvm_stream.verify.math.numbers import FULL_DIGITS, same_plain

_ZERO = Node("num", text="0")


class Meaning:
    """Compares gold answers with answers under one set of options."""

    def __init__(self, options: MathSection) -> None:
        self._options = options

    def same(self, gold: Node, answer: Node) -> tuple[bool, str]:
        """Return whether both formulas say the same, and the name of the rule that decided."""
        gold, answer = carried_out(gold), carried_out(answer)
        equal, rule = self._same_statement(gold, answer)
        if not equal and any(self._same_statement(gold, other)[0] for other in renamed(gold, answer)):
            return True, "other names of arguments or free constants"
        return equal, rule

    def _same_statement(self, gold: Node, answer: Node) -> tuple[bool, str]:
        if gold == answer:
            return True, "same formula"
        for name, rule in _STATEMENTS:
            verdict = rule(self, gold, answer)
            if verdict is not None:
                return verdict, name
        return self.same_part(gold, answer), "value"

    def same_part(self, gold: Node, answer: Node) -> bool:
        """Compare parts of statements: coordinates of a pair, entries of a matrix, or one of several values."""
        if gold == answer:
            return True
        for rule in (Meaning._sets, Meaning._collection):
            verdict = rule(self, gold, answer)
            if verdict is not None:
                return verdict
        return self._same_number(gold, answer)

    def _same_number(self, gold: Node, answer: Node) -> bool:
        if infinite(gold) or infinite(answer):
            return infinite(gold) == infinite(answer)
        return same_value(gold, answer) or self._stands_for(gold, answer)

    def _stands_for(self, gold: Node, answer: Node) -> bool:
        """Return whether one side is a decimal that stands for the other number. The gold answer may be rounded to its
        last digit, and the answer to double precision."""
        if symbols(gold) or symbols(answer):
            return False
        try:
            right, got = as_decimal(gold), as_decimal(answer)
            if right is not None and got is not None:
                return same_plain(right, got, gold_precision=self._options.gold_precision)
            exact = number(answer if right is not None else gold)
        except TooBig:
            return False
        if exact is None:
            return False
        if right is not None:
            if right.decimals is None or not self._options.gold_precision or not right.rounded or right.significant < 2:
                return False
            contrived = right.significant < 3 and any("." in part.text for part in answer.walk())
            if contrived or right.value.denominator in (2, 4, 8):  # 2.5 and 0.75 are exact
                return False
            return bool(abs(exact * 10**right.decimals - _scaled(right.value, right.decimals)) * 2 <= 1)
        if got is None or got.decimals is None or got.significant < FULL_DIGITS:
            return False
        return bool(abs(exact * 10**got.decimals / _scaled(got.value, got.decimals) - 1) <= 1e-12)

    # -- statements: these rules return None if they do not apply

    def _modular(self, gold: Node, answer: Node) -> bool | None:
        """Compare congruences such as n = 7 (mod 12) by modulus and residue. A gold answer without a modulus must equal
        the residue as it is written."""
        if gold.head != "mod":
            if answer.head != "mod":
                return None
            return gold.head not in ("relation", "list") and self.same_part(gold, _residue(answer))
        if answer.head != "mod" or not same_value(gold.args[1], answer.args[1]):
            return False
        one, other, modulus = fraction(_residue(gold)), fraction(_residue(answer)), fraction(gold.args[1])
        if one is None or other is None or not modulus:
            return same_value(_residue(gold), _residue(answer))
        return (one - other) % modulus == 0

    def _ratio(self, gold: Node, answer: Node) -> bool | None:
        """Compare ratios: 3:4 equals 6:8."""
        if gold.head != "ratio" or answer.head != "ratio":
            return False if "ratio" in (gold.head, answer.head) else None
        if len(gold.args) != len(answer.args) or any(same_value(part, _ZERO) for part in answer.args):
            return gold.args == answer.args
        return all(
            same_value(Node("*", (gold.args[0], other)), Node("*", (answer.args[0], one)))
            for one, other in zip(gold.args, answer.args, strict=True)
        )

    def _sets(self, gold: Node, answer: Node) -> bool | None:
        """Compare intervals, unions and inequalities as sets of reals, unless both sides may be pairs of numbers."""
        one, other = real_set(gold), real_set(answer)
        if one is None or other is None or (one.plain and other.plain):
            return None
        return same_set(one, other)

    def _claims(self, gold: Node, answer: Node) -> bool | None:
        """Compare the values that both sides claim, with and without names."""
        asked, given = claims(gold), claims(answer)
        if asked is None:
            return None
        equations = gold.head == answer.head == "relation" and not _determined(asked)
        if given is None:
            return None if equations else False
        single = len(asked) == 1 and len(given) > 1 and asked[0].value.head == "sequence"
        names = {claim.name for claim in given}
        if single and None not in names and len(names) == len(given):  # x = 1, y = 2 for the pair (1, 2)
            given = (Claim(asked[0].name, Node("sequence", tuple(claim.value for claim in given), "()")),)
        elif len(given) == 1 and len(asked) > 1 and given[0].value.head == "sequence" and given[0].name is None:
            if not all(claim.name is not None for claim in asked):
                return False
            asked = (Claim(None, Node("sequence", tuple(claim.value for claim in asked), "()")),)
        if same_claims(asked, given, self.same_part):
            return True
        return None if equations else False

    def _equation(self, gold: Node, answer: Node) -> bool | None:
        """Compare relations up to a factor. For an equation it may be any factor but 0, for an inequality any positive
        one. An equation may also be multiplied by its denominators."""
        if gold.head != "relation" or answer.head != "relation":
            return False if "relation" in (gold.head, answer.head) else None
        left, right = _oriented(gold), _oriented(answer)
        if left is None or right is None or left[0] != right[0]:
            return False
        if left[0] == "=":
            return any(constant_ratio(*sides) for sides in product(_cleared(left[1]), _cleared(right[1])))
        ratio = constant_ratio(left[1], right[1])
        return ratio == 1 if left[0] in ("<", "<=") else ratio != 0

    def _system(self, gold: Node, answer: Node) -> bool | None:
        """Compare lists of statements, in any order."""
        if gold.head != "list" or answer.head != "list":
            return False if "list" in (gold.head, answer.head) else None
        if len(gold.args) != len(answer.args):
            return False
        return all(any(self.same(one, other)[0] for other in answer.args) for one in gold.args) and all(
            any(self.same(one, other)[0] for one in gold.args) for other in answer.args
        )

    # -- parts

    def _collection(self, gold: Node, answer: Node) -> bool | None:
        """Compare pairs, vectors and matrices entry by entry, and sets in any order. A column or a row is the vector of
        its entries."""
        left, right = gold, answer
        if gold.head != answer.head:
            left, right = _vector(gold), _vector(answer)
        if left.head not in _COLLECTIONS and right.head not in _COLLECTIONS:
            return None
        if (left.head, left.text, len(left.args)) != (right.head, right.text, len(right.args)):
            return False
        if left.head == "set":
            one, other = ([Claim(None, member) for member in side.args] for side in (left, right))
            return same_claims(tuple(one), tuple(other), self.same_part)
        pairs = zip(left.args, right.args, strict=True)
        return all(self.same(one, other)[0] for one, other in pairs)


_COLLECTIONS = ("sequence", "matrix", "row", "cases", "set", "base")
Rule = Callable[[Meaning, Node, Node], bool | None]
# The rules are tried in this order. The first one that does not return None decides.
_STATEMENTS: tuple[tuple[str, Rule], ...] = (
    ("congruence", Meaning._modular),
    ("ratio", Meaning._ratio),
    ("set of reals", Meaning._sets),
    ("claimed values", Meaning._claims),
    ("system", Meaning._system),
    ("equation up to a factor", Meaning._equation),
)


def _determined(asked: tuple[Claim, ...]) -> bool:
    """Return whether all claims give the value of a symbol, as `x = 5` does. An equation with the same solution, such
    as 2x = 10, is no right answer to such a gold answer."""
    return all(claim.name is not None and claim.name.head == "sym" and not symbols(claim.value) for claim in asked)


def _scaled(value: Fraction, decimals: int) -> int:
    return int(value * 10**decimals) if decimals >= 0 else 0


def _residue(node: Node) -> Node:
    """Return the right-hand side of a congruence."""
    inside = node.args[0]
    return inside.args[-1] if inside.head == "relation" else inside


def _oriented(relation: Node) -> tuple[str, Node] | None:
    """Return a relation as (operator, f), which means `f operator 0`. The operator is one of =, !=, < and <=. Return
    None for any other relation."""
    if len(relation.args) != 2:
        return None
    operator, (left, right) = relation.text, relation.args
    if operator in (">", ">="):
        left, right, operator = right, left, "<" if operator == ">" else "<="
    if operator not in ("<", "<=", "=", "!="):
        return None
    return operator, Node("+", (left, Node("neg", (right,))))


def _cleared(side: Node) -> list[Node]:
    """Return a formula, and its products with any of its first three denominators that have symbols."""
    found = [side]
    denominators = dict.fromkeys(part.args[1] for part in side.walk() if part.head == "/" and symbols(part.args[1]))
    for denominator in list(denominators)[:3]:
        found += [Node("*", (one, denominator)) for one in found]
    return found


def _vector(node: Node) -> Node:
    """Return a matrix of one column or one row as a sequence, and any other formula as it is."""
    if node.head != "matrix":
        return node
    if all(len(row.args) == 1 for row in node.args) and len(node.args) > 1:
        return Node("sequence", tuple(row.args[0] for row in node.args), "()")
    if len(node.args) == 1 and len(node.args[0].args) > 1:
        return Node("sequence", node.args[0].args, "()")
    return node
