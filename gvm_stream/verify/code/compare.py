"""Compares what a program prints or returns with what is expected. Whole numbers are never given a tolerance."""

from __future__ import annotations

import math
import re

_NUMBER = re.compile(r"[-+]?(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][-+]?\d+)?", re.ASCII)
FLOAT = re.compile(r"(?<!\S)-?(?:0|[1-9]\d*)(?:\.\d+(?:[eE][-+]?\d+)?|[eE][-+]\d+)(?!\S)", re.ASCII)
_WORD = re.compile(r"([^\s,()\[\]]+)")


def same_output(got: str, expected: str, tolerance: float, *, floats: bool = False) -> bool:
    """Compare line by line without trailing blanks. If the task is about `floats`, 2.0 may stand for 2."""
    got, expected = ("\n".join(line.rstrip() for line in text.rstrip().splitlines()) for text in (got, expected))
    if got == expected or not tolerance:
        return got == expected
    ours, theirs = _WORD.split(got), _WORD.split(expected)
    return len(ours) == len(theirs) and all(
        a == b or _same_number(a, b, tolerance, floats=floats) for a, b in zip(ours, theirs, strict=True)
    )


def _same_number(got: str, expected: str, tolerance: float, *, floats: bool) -> bool:
    if not _NUMBER.fullmatch(got):
        return False
    if FLOAT.fullmatch(expected):
        return math.isfinite(float(got)) and same_value(float(got), float(expected), tolerance)
    whole, _, fraction = got.partition(".")
    return floats and whole == expected and not fraction.strip("0")


def same_value(got: object, expected: object, tolerance: float) -> bool:
    """Compare two JSON values."""
    if isinstance(got, list) and isinstance(expected, list):
        return len(got) == len(expected) and all(
            same_value(a, b, tolerance) for a, b in zip(got, expected, strict=True)
        )
    if isinstance(got, dict) and isinstance(expected, dict):
        return got.keys() == expected.keys() and all(same_value(got[key], expected[key], tolerance) for key in got)
    if isinstance(got, int | float) and isinstance(expected, int | float):
        try:
            if isinstance(expected, float):
                both_nan = math.isnan(got) and math.isnan(expected)
                return both_nan or math.isclose(got, expected, rel_tol=tolerance, abs_tol=tolerance)
            return got == expected or (
                isinstance(got, float) and round(got) == expected and abs(got - expected) <= tolerance
            )
        except (OverflowError, ValueError):
            return False
    return got == expected
