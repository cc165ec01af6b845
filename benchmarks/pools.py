"""Pools of training prompts on which selection is compared. The held-out prompts are always the plain ones of the task.

- `plain`, `letters`: drawn like the held-out prompts.
- `mixed`, `letters_mixed`: a third plain, a third that the model solves already, a third far too long for it.
- `wrong_golds`: like `mixed`, but the last third are plain prompts whose gold answer no response gives.

Rows have a prompt and an answer only, so nothing but the text tells the allocator which third a prompt is of.
"""

from __future__ import annotations

import json
import random
import string
from collections.abc import Callable
from pathlib import Path

from benchmarks.sorting_task.words import Word, draw_word
from examples.arithmetic.chains import Chain, draw_chain, draw_step

THIRD = 1024
Draw = Callable[[random.Random], Chain | Word]


def _chain(rng: random.Random, level: int, *, easy: bool) -> Chain:
    chain = Chain(rng.randint(1, 9), ())
    while chain.level < level:
        step = draw_step(chain.totals[-1], rng)
        if not (easy and step.is_hard(chain.totals[-1])):
            chain = Chain(chain.start, (*chain.steps, step))
    return chain


def easy_chain(rng: random.Random) -> Chain:
    return _chain(rng, rng.randint(2, 5), easy=True)


def long_chain(rng: random.Random) -> Chain:
    return _chain(rng, rng.randint(8, 10), easy=False)


def sorted_word(rng: random.Random) -> Word:
    return Word(draw_word(rng).answer)


def long_word(rng: random.Random) -> Word:
    return Word("".join(rng.sample(string.ascii_lowercase, rng.randint(9, 11))))


THIRDS: dict[str, tuple[Draw, Draw, Draw]] = {
    "mixed": (draw_chain, easy_chain, long_chain),
    "wrong_golds": (draw_chain, easy_chain, draw_chain),
    "letters": (draw_word, draw_word, draw_word),
    "letters_mixed": (draw_word, sorted_word, long_word),
}


def write_pool(name: str, folder: Path) -> Path:
    """Return the JSON Lines file of a pool, which is written to `folder` unless it is that of the arithmetic
    example."""
    if name == "plain":
        return Path(__file__).parents[1] / "examples" / "arithmetic" / "train_more.jsonl"
    rng = random.Random(name)
    answers: dict[str, str] = {}
    for third, draw in enumerate(THIRDS[name], 1):
        while len(answers) < third * THIRD:
            if (exercise := draw(rng)).split == "train":
                answers.setdefault(exercise.prompt, exercise.answer)
    if name == "wrong_golds":  # half of the plain ones, at random: short chains run out, so the last are the longest
        prompts = list(answers)
        for prompt in rng.sample(prompts[:THIRD] + prompts[-THIRD:], THIRD):
            answers[prompt] = str(int(answers[prompt]) + 1000)
    rows = [json.dumps({"prompt": prompt, "answer": answer}) + "\n" for prompt, answer in answers.items()]
    rng.shuffle(rows)
    path = folder / f"{name}.jsonl"
    path.write_text("".join(rows))
    return path
