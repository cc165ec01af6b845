"""Says where an error was raised, and which error messages differ in their details only."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping
from functools import lru_cache
from os.path import basename
from traceback import extract_tb

OTHER_REASONS = "other reasons"
"""Stands for all messages that a count has no room for."""
_LIBRARY = re.compile(r"/gvm_stream/|/lib/python3|^<frozen")
_PLACE = re.compile(r" \(in [^,]+, [^,]+, line \d+\)")
_UP_TO_TYPE = re.compile(r"(.*?: )*?[A-Z]\w*(?=: )")
"""The beginning of a message, as far as the name of the exception."""
_DETAILS = re.compile(
    r"""
    (?<!\w)b?['"].*  # from the first quote on, because a message may be cut off before the last
    | (?<!\S)\S*[\d/@]\S*  # words with numbers, paths or addresses
    | \b[a-fA-F]{6,}\b  # hexadecimal ids that happen to have no digit
    """,
    re.DOTALL | re.VERBOSE,
)


def place_of(error: BaseException) -> str:
    """Return the end of a message that names the innermost line of the user's code; empty if there is none."""
    frames = [frame for frame in extract_tb(error.__traceback__) if not _LIBRARY.search(frame.filename)]
    return f" (in {frames[-1].name}, {basename(frames[-1].filename)}, line {frames[-1].lineno})" if frames else ""


@lru_cache(maxsize=256)
def kind_of(message: str) -> str:
    """Return what the repetitions of an error share: the type of its exception and its place if the message has them,
    and otherwise its words without the values."""
    if (places := _PLACE.findall(message)) and (start := _UP_TO_TYPE.match(message)):
        return f"{start[0]}{places[-1]}"
    return " ".join(_DETAILS.sub("", message).split())


def most_frequent(counts: Mapping[str, int]) -> tuple[str, int]:
    """Return a message of the most frequent kind, and the number of that kind."""
    named = [message for message in counts if message != OTHER_REASONS] or [OTHER_REASONS]
    totals: Counter[str] = Counter()
    for message in named:
        totals[kind_of(message)] += counts[message]
    message = max(named, key=lambda one: totals[kind_of(one)])
    return message, totals[kind_of(message)]
