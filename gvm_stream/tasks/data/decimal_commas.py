"""Finds the gold answers that verifiers would misread, because their column is written with decimal commas.

A verifier sees one gold answer at a time, and reads `1.350` as 1.35 and `1,350` as 1350. Beside `2,5`, each means the
other number.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from gvm_stream.tasks.data.row_check import Problem

_ONE_NUMBER = re.compile(r"[^\d(\[{,]{0,8}?(?P<number>\d[\d., \xa0\u202f]{0,40}(?<=\d))[^\d]{0,30}")
"""A number, which may have a sign, a currency or a unit."""
_EITHER = re.compile(r"[1-9]\d{0,2}[.,]\d{3}")
_DECIMALS = re.compile(r"(?:\d+|\d{1,3}(?:\D\d{3})+)(?P<mark>[.,])\d+")


class DecimalCommas:
    """Collects how the gold answers of one source write their numbers."""

    def __init__(self) -> None:
        self._rows: dict[str, list[int]] = {".": [], ",": []}
        """The rows that clearly have each decimal mark."""
        self._ambiguous: dict[int, str] = {}

    def add(self, row: int, answer: object) -> None:
        """Only texts count. A number that is stored as such has one meaning."""
        if isinstance(answer, str) and (found := _ONE_NUMBER.fullmatch(answer.strip())):
            number = found["number"]
            if _EITHER.fullmatch(number):
                self._ambiguous[row] = number
            elif (decimals := _DECIMALS.fullmatch(number)) and number.count(decimals["mark"]) == 1:
                self._rows[decimals["mark"]].append(row)

    def problems(self, has_semicolons: Callable[[], bool]) -> dict[int, Problem]:
        """Return why rows are left out. Where no answer shows the decimal mark, semicolons between the cells do."""
        commas, points = self._rows[","], self._rows["."]
        if not self._ambiguous or len(points) > len(commas) or not (commas or has_semicolons()):
            return {}
        where = f"row {commas[0]} has a decimal comma" if commas else "a table with semicolons may have decimal commas"
        return {
            row: Problem(
                "unreadable_gold",
                f"{number!r} is ambiguous, as {where}; write {number[:-4]}{number[-3:]}, or {number}0 for the decimal",
            )
            for row, number in self._ambiguous.items()
        }
