"""Finds the templates that prompts begin with, which tell sources apart that have no label. Those that they end with
are found in the reversed prompts.

The prompts form a trie. A *stretch* is a path in it from one fork to the next. Free text forks at nearly every token,
so a long stretch that many prompts share is the end of a template. A template is the whole path from the root, and so
stays the same whichever other prompts are known.

A prompt is handled as a string with one character for each token.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

ALPHABET = 0xD000
"""Number of characters that stand for tokens. The surrogates come later."""
MIN_PROMPTS = 12
"""Least number of different prompts with a template."""
MIN_SHARE = 1 / 512
LARGE_SHARE = 1 / 40
"""Share of the prompts that a doubtful stretch needs: a short one, or the value of a slot."""
MIN_TOKENS = 2
LONG_TOKENS = 5
SLOT_VALUES = 5
"""Number of stretches that differ only in their first token from which these count as values of a slot, as the digits
do in `7 plus`."""
MAX_TEMPLATES = 512
SAMPLE = 16_384
"""Greatest number of prompts that are searched at a time."""
RECENT = 1024
RECENT_TOKENS = 2**19
"""Limits on the prompts that are kept, so that templates are found among prompts that come a few at a time."""


class Stretch(NamedTuple):
    path: str
    """The tokens from the root to its end."""
    own: str
    """The tokens since the fork."""
    prompts: int


class Templates:
    def __init__(self) -> None:
        self._known = [""]
        """In sorted order. The empty one is that of the prompts without another."""
        self._parents = [0]
        """Index of the longest other template that each begins with."""
        self._recent: dict[int, str] = {}
        """The newest prompts by their position."""
        self._unsearched = 0

    def add(self, positions: Sequence[int], prompts: Sequence[str]) -> dict[int, str]:
        """Return the templates of these prompts by position, and of recent ones that may have got another."""
        given = dict(zip(positions, prompts, strict=True))
        self._unsearched += sum(self._recent.get(position) != prompt for position, prompt in given.items())
        self._recent |= given
        if self._unsearched >= max(MIN_PROMPTS, (len(self._recent) - self._unsearched) // 16):
            many, given = len(given) >= RECENT, self._recent
            self._search(list(given.values()))
            self._recent, self._unsearched = {} if many else _newest(given), 0
        return {position: self._longest(prompt) for position, prompt in given.items()}

    def forget(self, position: int) -> None:
        self._recent.pop(position, None)

    def state_dict(self) -> dict[str, Any]:
        recent = [list(pair) for pair in self._recent.items()]
        return {"known": list(self._known), "recent": recent, "unsearched": self._unsearched}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._index(state["known"])
        self._recent, self._unsearched = dict(state["recent"]), state["unsearched"]

    def _search(self, prompts: list[str]) -> None:
        if len(prompts) > SAMPLE:  # every n-th would miss sources that take turns
            prompts = [prompts[i] for i in np.random.default_rng(0).choice(len(prompts), SAMPLE, replace=False)]
        found = _fixed_beginnings(sorted(set(prompts)))
        known = set(list(dict.fromkeys([*self._known, *found]))[:MAX_TEMPLATES])
        # A few prompts may have agreed in one more token by chance.
        self._index(path for path in known if path[:-1] not in known)

    def _index(self, known: Iterable[str]) -> None:
        self._known, self._parents = sorted({"", *known}), [0]
        for before, path in enumerate(self._known[1:]):
            self._parents.append(self._find(path, before))

    def _longest(self, prompt: str) -> str:
        return self._known[self._find(prompt, bisect_right(self._known, prompt) - 1)]

    def _find(self, prompt: str, index: int) -> int:
        """Return the index of the longest template of a prompt, given that of the last one that is sorted before it."""
        while not prompt.startswith(self._known[index]):
            index = self._parents[index]
        return index


def shared_length(one: str, other: str) -> int:
    """Return the number of first tokens that two prompts have in common."""
    differences = (i for i, (a, b) in enumerate(zip(one, other, strict=False)) if a != b)
    return next(differences, min(len(one), len(other)))


def _newest(prompts: dict[int, str]) -> dict[int, str]:
    newest = list(prompts.items())[-RECENT:]
    tokens_from = np.cumsum([len(prompt) for _, prompt in reversed(newest)])
    return dict(newest[np.count_nonzero(tokens_from > RECENT_TOKENS) :])


def _fixed_beginnings(prompts: list[str]) -> list[str]:
    """Return the beginnings of sorted prompts that count as templates, the most frequent first."""
    least = max(MIN_PROMPTS, int(MIN_SHARE * len(prompts)))
    stretches = [stretch for stretch in _stretches(prompts, least) if len(stretch.own) >= MIN_TOKENS]
    values = Counter(stretch.own[1:] for stretch in stretches)
    found = []
    for path, own, count in sorted(stretches, key=lambda stretch: -stretch.prompts):
        long, large = len(own) >= LONG_TOKENS, count >= LARGE_SHARE * len(prompts)
        if (long and large) if values[own[1:]] >= SLOT_VALUES else (long or large):
            found.append(path)
    return found


def _stretches(prompts: list[str], least: int) -> Iterator[Stretch]:
    """Yield the stretches that at least `least` of the sorted prompts share."""
    waiting = [(0, range(len(prompts)))] if len(prompts) >= least else []
    while waiting:
        fork, members = waiting.pop()
        first, last = prompts[members[0]], prompts[members[-1]]
        path = first[: fork + shared_length(first[fork:], last[fork:])]
        yield Stretch(path, path[fork:], len(members))
        waiting += [(len(path), branch) for branch in _branches(prompts, members, len(path), least)]


def _branches(prompts: list[str], members: range, depth: int, least: int) -> list[range]:
    """Split sorted prompts with `depth` equal tokens by their next one. Return the parts of at least `least`."""
    paths = dict.fromkeys(prompts[i][: depth + 1] for i in members[::least] if len(prompts[i]) > depth)
    parts = (range(bisect_left(prompts, path), bisect_left(prompts, path + chr(ALPHABET))) for path in paths)
    return [part for part in parts if len(part) >= least]
