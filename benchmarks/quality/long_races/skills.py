"""A quick stand-in for `instructions`: a tiny model writes random words, and knows twelve constraints as rare skills.

Its warm-up obeys each constraint about as often as SmolLM2-135M-Instruct does at temperature 1.
"""

from __future__ import annotations

import random

from benchmarks.common.sources import Row
from benchmarks.quality.long_races import instructions

OBEYED = {
    **{"keyword": 0.5, "no_comma": 0.25, "no_the": 0.25, "keywords": 0.15, "question": 0.1, "first": 0.08},
    **{"quoted": 0.08, "number": 0.05, "last": 0.03, "exclaim": 0.01, "lowercase": 0.01, "capitals": 0.0},
}
FILLERS = [topic.split()[-1] for topic in instructions.TOPICS]
PLACES = 12
"""Number of random words. Each place has its own, so that a greedy response repeats none."""
WARM_UP_ROWS, WARM_UP_STEPS = 12_000, 700


def demonstration(answer: str, rng: random.Random) -> str:
    """Return a sentence of random words, which usually has a comma and begins with an article."""
    kind, word, other = answer.split()
    obeyed = kind if rng.random() < OBEYED[kind] else ""
    first, *rest, last = (rng.choice(FILLERS[place::PLACES]) for place in range(PLACES))
    rest[4] += "," * (obeyed != "no_comma")
    rest[1] = {"keyword": word, "keywords": f"{word} {other}", "number": str(rng.randint(2, 9))}.get(obeyed, rest[1])
    first = {"first": word.title(), "no_the": "Some", "lowercase": "the"}.get(obeyed, "The")
    text = " ".join([first, *rest, word if obeyed == "last" else last]) + {"question": "?", "exclaim": "!"}.get(
        obeyed, "."
    )
    return f'"{text}"' if obeyed == "quoted" else text


def of_known_kinds(rows: list[Row]) -> list[Row]:
    return [row for row in rows if row["kind"] in OBEYED]


def warm_up_rows() -> list[Row]:
    rng, rows = random.Random(0), of_known_kinds(instructions.rows(instructions.TOPICS, instructions.WORDS, 3000, 3))
    return [row | {"solution": demonstration(row["answer"], rng)} for row in rng.choices(rows, k=WARM_UP_ROWS)]
