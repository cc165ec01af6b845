"""A pool of twenty sources, of which only some can teach the model anything.

A solved source has chains without a hard step, and a hopeless one gold answers that no response gives. Nothing in a
prompt tells a hopeless source from a learnable one. Rows need `hard_steps`, and get their source as `kind`.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from itertools import islice
from typing import Any

Row = dict[str, Any]
SOURCES, SOURCE_PROMPTS = 20, 200
CHAINS = 12_000
"""Number of random chains that has enough of each kind."""


def mixture(rows: list[Row], learnable: int) -> list[Row]:
    """Return a pool with so many learnable sources. A third of the others are solved, and the rest hopeless."""
    easy = (row for row in rows if not row["hard_steps"])
    hard = (row for row in rows if row["hard_steps"])
    solved = round((SOURCES - learnable) / 3)
    pool = sources("learnable", learnable, hard) + sources("solved", solved, easy)
    return shuffled(pool + sources("hopeless", SOURCES - learnable - solved, unanswerable(hard)))


def sources(name: str, count: int, rows: Iterator[Row]) -> list[Row]:
    """Return the next rows, as so many numbered sources."""
    taken = list(islice(rows, count * SOURCE_PROMPTS))
    assert len(taken) == count * SOURCE_PROMPTS, f"too few rows for the {name} sources"
    return [row | {"kind": f"{name} {place // SOURCE_PROMPTS + 1}"} for place, row in enumerate(taken)]


def unanswerable(rows: Iterator[Row]) -> Iterator[Row]:
    """Yield the rows with wrong gold answers. These differ, since a model could learn to give a single one."""
    rng = random.Random(0)
    return (row | {"answer": str(rng.randint(1000, 9999))} for row in rows)


def shuffled(rows: list[Row]) -> list[Row]:
    return random.Random(0).sample(rows, len(rows))
