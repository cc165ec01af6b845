"""Free text under one checkable constraint, as in IFEval (Zhou et al., arXiv 2311.07911).

Held-out prompts have other topics and other words than those of training.
"""

from __future__ import annotations

import random
import re
from collections.abc import Callable, Sequence

from benchmarks.common.sources import Row

TOPICS = (
    *("rain", "the sea", "trains", "bread", "winter", "music", "a library", "gardens", "the moon", "coffee"),
    *("bridges", "football", "forests", "a market", "bicycles", "maps", "chess", "rivers", "a museum", "sleep"),
    *("honey", "deserts", "clocks", "painting", "a harbour", "snow", "apples", "letters", "mountains", "a kitchen"),
    *("owls", "islands", "paper", "the wind", "a village", "candles", "horses", "tea", "volcanoes", "a school"),
    *("glass", "autumn", "whales", "a festival", "shoes", "the stars", "rice", "castles", "bees", "a hospital"),
    *("salt", "lakes", "pianos", "a farm", "thunder", "cheese", "caves", "boats", "a theatre", "spring"),
)
PROOF_TOPICS = (
    *("fog", "wolves", "a bakery", "summer", "violins", "tunnels", "pears", "a station", "kites", "soup", "glaciers"),
    *("a lighthouse", "dancing", "wool", "the sun", "tennis", "meadows", "a workshop", "mirrors", "foxes", "oranges"),
    *("a beach", "poetry", "ladders", "clouds", "a circus", "pottery", "ants", "lanterns", "a valley"),
)
WORDS = (
    *("always", "never", "quiet", "bright", "people", "morning", "small", "together", "often", "simple", "world"),
    *("old", "warm", "slowly", "important", "city", "time", "water", "green", "friend", "happy", "long", "today"),
    *("strong",),
)
TRAINING_TOPICS, TRAINING_WORDS = 45, 18
REQUESTS = (
    "Write one sentence about {}.",
    "Describe {} in one sentence.",
    "Say something about {} in a single sentence.",
)
COLOURS = {"red", "orange", "yellow", "green", "blue", "purple", "pink", "brown", "black", "white", "grey", "gray"}
MIN_WORDS = 10
"""Number of different words that a response needs, so that a stub does not pass."""


def words(text: str) -> list[str]:
    return re.findall(r"[a-z']+", text.lower())


CONSTRAINTS: dict[str, tuple[str, Callable[[str, str, str], bool]]] = {
    "lowercase": ("Use only lowercase letters.", lambda text, *_: text == text.lower()),
    "no_comma": ("Do not use any commas.", lambda text, *_: "," not in text),
    "keyword": ('Include the word "{}".', lambda text, word, _: word in words(text)),
    "keywords": ('Include the words "{}" and "{}".', lambda text, *both: {*both} <= {*words(text)}),
    "first": ('Begin with the word "{}".', lambda text, word, _: words(text)[0] == word),
    "last": ('End with the word "{}".', lambda text, word, _: words(text)[-1] == word),
    "quoted": ("Put your whole answer in double quotes.", lambda text, *_: text[0] == text[-1] == '"'),
    "no_the": ('Do not use the word "the".', lambda text, *_: "the" not in words(text)),
    "number": ("Include a number, written in digits.", lambda text, *_: bool(re.search(r"\d", text))),
    "question": ("It must be a question.", lambda text, *_: text.rstrip('"').endswith("?")),
    "exclaim": ("End with an exclamation mark.", lambda text, *_: text.rstrip('"').endswith("!")),
    "capitals": ("Use only capital letters.", lambda text, *_: text == text.upper()),
    "no_and": ('Do not use the word "and".', lambda text, *_: "and" not in words(text)),
    "no_a": ('Do not use the word "a".', lambda text, *_: "a" not in words(text)),
    "twice": ('Use the word "{}" twice.', lambda text, word, _: words(text).count(word) == 2),
    "brackets": ("Put some words in parentheses.", lambda text, *_: bool(re.search(r"\(\w.*\)", text))),
    "colon": ("Include a colon.", lambda text, *_: ":" in text),
    "commas": ("Use exactly two commas.", lambda text, *_: text.count(",") == 2),
    "short": ("Use at most fifteen words.", lambda text, *_: len(words(text)) <= 15),
    "long": ("Use at least thirty words.", lambda text, *_: len(words(text)) >= 30),
    "speaker": ("Speak of yourself.", lambda text, *_: bool({"i", "i'm", "me", "my"} & {*words(text)})),
    "reader": ("Speak to the reader.", lambda text, *_: bool({"you", "you're", "your"} & {*words(text)})),
    "colour": ("Name a colour.", lambda text, *_: bool(COLOURS & {*words(text)})),
    "reason": ('Give a reason with "because".', lambda text, *_: "because" in words(text)),
}
"""What each kind asks for, and its check of a response, given the two words of the prompt."""


def rows(topics: Sequence[str], pool: Sequence[str], count: int, seed: int) -> list[Row]:
    """Return the different ones of `count` prompts."""
    rng, found = random.Random(seed), {}
    for index in range(count):
        kind, both = [*CONSTRAINTS][index % len(CONSTRAINTS)], rng.sample(pool, 2)
        prompt = f"{rng.choice(REQUESTS).format(rng.choice(topics))} {CONSTRAINTS[kind][0].format(*both)}"
        found[prompt] = {"prompt": prompt, "kind": kind, "answer": " ".join([kind, *both])}
    return [*found.values()]


def training_rows() -> list[Row]:
    return rows(TOPICS[:TRAINING_TOPICS], WORDS[:TRAINING_WORDS], 3000, 0)


def tuning_rows() -> list[Row]:
    return rows(TOPICS[TRAINING_TOPICS:], WORDS[TRAINING_WORDS:], 1200, 1)


def proof_rows() -> list[Row]:
    return rows(PROOF_TOPICS, WORDS[TRAINING_WORDS:], 1200, 2)


def follows(response: str, answer: str) -> float:
    kind, *both = answer.split()
    return float(len({*words(response)}) >= MIN_WORDS and CONSTRAINTS[kind][1](response.strip(), *both))
