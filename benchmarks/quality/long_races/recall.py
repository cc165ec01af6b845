"""A quick task for long runs: a tiny model has to recall the number that belongs to a key.

After its warm-up, the model usually gives a wrong number for a live key, and the right one only now and then. These
pass rates span two orders of magnitude, so many keys are still open after 64 rollouts a prompt. As in `noisy`, a
random word comes first, so that most of a response's entropy has no bearing on its reward.
"""

from __future__ import annotations

import random
import string
from functools import cache
from itertools import product
from typing import NamedTuple

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedTokenizerFast

from benchmarks.common.sources import Row
from benchmarks.quality.long_races.noisy import LETTERS
from examples.arithmetic import chains, make

LIVE, SOLVED, HOPELESS = 80, 70, 50
"""Numbers of keys. A solved key always gets the right number, and a hopeless one has no number as its answer."""
PASS_RATES = 0.004, 0.4
"""The lowest and the highest share of right demonstrations for a live key."""
WARM_UP_STEPS = 900
PREFIXES = string.digits
"""One of these stands before the key and means nothing. Training, tuning and proof each have their own."""


class Fact(NamedTuple):
    key: str
    kind: str
    right: str
    wrong: str
    pass_rate: float

    def row(self, prefix: str) -> Row:
        """The row does not tell a dead key from a live one."""
        answer = "none" if self.kind == "hopeless" else self.right
        return {"prompt": f"{prefix}{self.key}=", "answer": answer, "kind": "key"}


@cache
def facts() -> list[Fact]:
    rng = random.Random(0)
    kinds = ["live"] * LIVE + ["solved"] * SOLVED + ["hopeless"] * HOPELESS
    keys = rng.sample(["".join(pair) for pair in product(string.ascii_uppercase, repeat=2)], len(kinds))
    lowest, highest = PASS_RATES
    found = []
    for key, kind in zip(keys, kinds, strict=True):
        right, wrong = rng.sample(string.digits, 2)
        pass_rate = 1.0 if kind == "solved" else lowest * (highest / lowest) ** rng.random()
        found.append(Fact(key, kind, right, wrong, pass_rate))
    return rng.sample(found, len(found))


def training_rows() -> list[Row]:
    rng = random.Random(1)
    return [fact.row(rng.choice(PREFIXES[:6])) for fact in facts()]


def heldout_rows(prefixes: str) -> list[Row]:
    """Return the keys that can be answered, solved ones included, after prefixes that no training row has."""
    return [fact.row(prefix) for fact in facts() if fact.kind != "hopeless" for prefix in prefixes]


def demonstration(rng: random.Random) -> tuple[str, str]:
    fact = rng.choice(facts())
    word = "".join(map(rng.choice, LETTERS))
    number = fact.right if rng.random() < fact.pass_rate else fact.wrong
    return fact.row(rng.choice(PREFIXES))["prompt"], f"{word}{chains.MARKER}{number}"


def warm_up(source: str, rows: list[Row]) -> tuple[torch.nn.Module, PreTrainedTokenizerFast]:
    """Return the arithmetic model after it has learned the keys. It draws its own rows."""
    model, tokenizer = AutoModelForCausalLM.from_pretrained(source), AutoTokenizer.from_pretrained(source)
    make.warm_start(model, tokenizer, WARM_UP_STEPS, 0, demonstration)
    return model, tokenizer
