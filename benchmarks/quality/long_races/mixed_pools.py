"""Variants of the example's mixture of twenty sources."""

from __future__ import annotations

from collections.abc import Callable

from benchmarks.common.sources import Row
from benchmarks.quality.long_races.rewards import GUESS
from examples.arithmetic.mixture import SOURCES, mixture, shuffled, sources, unanswerable

LATER_HARD_STEPS = 4
"""Number of hard steps from which a chain is hardly ever solved, until the model has learned the steps from others."""


def kind_of(row: Row) -> str:
    hard_steps = row["hard_steps"]
    return "later" if hard_steps >= LATER_HARD_STEPS else "learnable" if hard_steps else "solved"


def easier(rows: list[Row]) -> list[Row]:
    """Return twenty learnable sources whose chains have a single hard step, so that most groups have mixed outcomes."""
    return mixture([row for row in rows if row["hard_steps"] == 1], SOURCES)


def unlabelled(pool: Callable[[list[Row]], list[Row]], rows: list[Row]) -> list[Row]:
    return [row | {"kind": ""} for row in pool(rows)]


def with_traps(rows: list[Row]) -> list[Row]:
    """Return a mixture that also has two sources which can be learned only later, and one whose rewards are guesses."""
    easy, hard, later = (
        iter([row for row in rows if kind_of(row) == kind]) for kind in ("solved", "learnable", "later")
    )
    pool = sources("learnable", 2, hard) + sources("solved", 6, easy) + sources("later", 2, later)
    pool += sources("guess", 1, (row | {"answer": GUESS} for row in hard))
    return shuffled(pool + sources("hopeless", 9, unanswerable(hard)))
