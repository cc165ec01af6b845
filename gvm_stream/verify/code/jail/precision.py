"""Lets the tests compute with the precision and rounding that the program has set for `decimal`.

The rest of its context stays with the program. With a narrow range of exponents, every difference would be zero.
"""

from __future__ import annotations

import sys

DEFAULT = [28, "ROUND_HALF_EVEN"]


def current() -> list[object]:
    if getcontext := getattr(sys.modules.get("decimal"), "getcontext", None):
        return [getcontext().prec, getcontext().rounding]
    return DEFAULT


def adopt(setting: list[object]) -> None:
    context = __import__("decimal").getcontext()
    context.prec, context.rounding = setting
