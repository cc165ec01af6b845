"""Reads amounts in several units of one kind: `3 hours 20 minutes`, `5'6''`, `2 lb 3 oz`."""

from __future__ import annotations

import re
from fractions import Fraction
from itertools import pairwise
from typing import NamedTuple

_KINDS = (
    {"day": 86400, "hour": 3600, "hr": 3600, "h": 3600, "minute": 60, "min": 60, "second": 1, "sec": 1, "s": 1},
    {"mile": 63360, "yard": 36, "yd": 36, "foot": 12, "feet": 12, "ft": 12, "'": 12, "inches": 1, "inch": 1, "in": 1}
    | {"''": 1, '"': 1},
    {"pound": 16, "lb": 16, "ounce": 1, "oz": 1},
    {"km": 10**6, "kilometer": 10**6, "m": 1000, "meter": 1000, "metre": 1000, "cm": 10, "centimeter": 10, "mm": 1},
    {"dollar": 100, "cent": 1},
)
"""Size of each unit in the smallest one of its kind."""
_PART = re.compile(r"(?:and\s+)?(\d{1,9}(?:\.\d{1,9})?)\s*([a-zA-Z]+|''|'|\")\.?,?\s*")
LONGEST = 100
"""Largest number of characters of a text that is read as such an amount."""


class Amount(NamedTuple):
    kind: int
    """Index of the kind of unit in `_KINDS`."""
    units: int
    """Number of units in which the amount is given."""
    amount: Fraction
    """The amount in the smallest unit of its kind."""


def mixed_amount(text: str) -> Amount | None:
    """Return the amount that a text gives in falling units of one kind, or None if it is anything else."""
    text = text.strip()
    if len(text) > LONGEST:
        return None
    parts, position = [], 0
    while position < len(text):
        match = _PART.match(text, position)
        if match is None:
            return None
        parts.append((Fraction(match[1]), match[2]))
        position = match.end()
    for kind, units in enumerate(_KINDS):
        sizes = [units.get(unit) or units.get(unit.lower().removesuffix("s")) for _, unit in parts]
        known = [size for size in sizes if size is not None]
        if parts and len(known) == len(parts) and all(a > b for a, b in pairwise(known)):
            total = sum((n * size for (n, _), size in zip(parts, known, strict=True)), Fraction(0))
            return Amount(kind, len(parts), total)
    return None
