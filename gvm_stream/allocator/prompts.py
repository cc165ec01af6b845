"""The prompt pool: ids, sampling order, and which prompts are retired or quarantined."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any

import msgspec
import numpy as np

from gvm_stream.allocator.arrays import Ints, from_bytes, to_bytes
from gvm_stream.allocator.selection.prompt_sampler import WeightedPromptSampler
from gvm_stream.allocator.selection.quarantine import Quarantine
from gvm_stream.allocator.selection.retirement import NEVER, Retirement
from gvm_stream.allocator.selection.strata import Strata
from gvm_stream.allocator.types import PromptId


class Prompts:
    """Prompts by position 0..P-1. An epoch samples each usable prompt once, in an order drawn from (seed, epoch). If
    prompts have different frequencies, `WeightedPromptSampler` gives the order instead."""

    def __init__(
        self, seed: int, grow: Callable[[int], None], reset: Callable[[int], None], retirement: Retirement = NEVER
    ) -> None:
        """`grow(count)` makes room for `count` more positions elsewhere; `reset(position)` clears one for reuse."""
        self._seed, self._grow, self._reset = seed, grow, reset
        self.retirement = retirement
        self.ids: list[PromptId] = []
        self.position: dict[PromptId, int] = {}
        self.quarantined: set[int] = set()
        self.readmission = Quarantine()
        self.retired: dict[int, int] = {}
        """Maps positions to the policy version at which the prompt was retired, oldest first."""
        self.shuffle = True
        """True to shuffle every epoch; False to keep the order in which the prompts were added."""
        self._offered: Ints | None = None
        self._turns: Ints | None = None
        """The offered prompts, each as often as an epoch has it."""
        self._epoch = 0
        self._order: Ints = np.zeros(0, np.int64)
        self._cursor = 0
        self._sampler: WeightedPromptSampler | None = None
        """Sampler for unequal frequencies; None until a prompt is added with a frequency other than 1."""
        self.strata = Strata()
        self._source: Iterator[PromptId] | None = None
        self._window = 0
        self._drawn = 0
        """Number of prompts taken from the source."""
        self._window_order: dict[int, None] = {}
        """Positions that hold prompts of the source, oldest first."""
        self.requests: list[tuple[int, int, frozenset[int]]] | None = None
        """If it is a list, it gets (count, version, exclude) of each request, with which `next` repeats its effect."""

    def add(self, prompts: Iterable[PromptId], frequency: float = 1.0, stratum: str = "") -> None:
        if not 0 < frequency < math.inf:
            raise ValueError(f"frequency = {frequency:g} must be a finite number above 0")
        fresh = list(prompts)
        self._check_new(fresh)
        if self._sampler is None and frequency != 1:
            self._sampler = WeightedPromptSampler(self._seed)
            self._sampler.add(len(self.ids), 1.0)
        if self._sampler is not None:
            self._sampler.add(len(fresh), frequency)
        self.position.update(zip(fresh, range(len(self.ids), len(self.ids) + len(fresh)), strict=True))
        self.ids += fresh
        self.strata.add(len(fresh), frequency, stratum)
        self._grow(len(fresh))

    def join_epoch(self, first: int) -> None:
        """Let the prompts from position `first` on, which have just been added, take part in the rest of this epoch."""
        if len(self._order):
            rest = np.concatenate([self._order[self._cursor :], np.arange(first, len(self.ids))])
            if self.shuffle:
                np.random.default_rng((self._seed, self._epoch, first)).shuffle(rest)
            self._order = np.concatenate([self._order[: self._cursor], rest])

    def set_frequencies(self, runs: Sequence[tuple[int, float, str]]) -> None:
        """Give all prompts new frequencies and strata, as in `Strata.runs`."""
        frequencies = np.concatenate([np.full(count, frequency) for count, frequency, _ in runs])
        if self._sampler is None and (frequencies != 1).any():
            self._sampler = WeightedPromptSampler(self._seed)
            self._sampler.add(len(self.ids), 1.0)
        if self._sampler is not None:
            self._sampler.set_frequencies(frequencies)
        self.strata = Strata(runs)

    def draw_from(self, source: Iterable[PromptId], window: int) -> None:
        """Sample the prompts of `source` before the next epoch begins. Hold the newest `window` of them, or more if
        more are busy. Raise ValueError for a window below 1."""
        if window < 1:
            raise ValueError(f"window = {window} must be at least 1")
        self._source, self._window = islice(source, self._drawn, None), window

    def offer(self, positions: Ints) -> None:
        """Sample only these prompts from now on, each as often in an epoch as it is named. Unless they are those of the
        present epoch, a new one begins, and no prompt is retired any more. This is not part of the state, and needs
        equal frequencies."""
        self._offered, self._turns = _distinct(positions), positions
        if not np.array_equal(np.sort(positions), np.sort(self._order)):
            self._order, self._cursor = self._order[:0], 0
            self.retired.clear()

    @property
    def pool_size(self) -> int:
        """Number of different prompts that an epoch consists of, whether usable or not."""
        return len(self.ids if self._offered is None else self._offered)

    def in_pool(self, indices: Ints) -> Ints:
        """Return the positions of the prompts with these indices, which are below `pool_size`."""
        return indices if self._offered is None else self._offered[indices]

    def next(
        self, count: int, version: int, busy: Callable[[int], bool], exclude: frozenset[int] = frozenset()
    ) -> list[int]:
        """Return the positions of up to `count` different prompts to sample, none of them in `exclude`. New prompts
        from the source come first. Raise ValueError for a prompt from the source that exists already or is not a
        string."""
        if self.requests is not None:
            self.requests.append((int(count), version, exclude))
        chosen = self._from_source(count, busy)
        self._readmit(version)
        taken = {*exclude, *chosen}
        if self._sampler is not None:
            usable = self.usable()
            free = usable[~np.isin(usable, list(taken))] if taken else usable
            return chosen + self._sampler.take(free, count - len(chosen))
        max_prompts = min(count, len(chosen) + self.num_usable - sum(map(self._is_usable, taken)))
        while len(chosen) < max_prompts:
            if self._cursor == len(self._order):
                self._begin_epoch(taken)
            position = int(self._order[self._cursor])
            self._cursor += 1
            if self._is_usable(position) and position not in taken:
                chosen.append(position)
                taken.add(position)
        return chosen

    def candidates(self, count: int, version: int, busy: Callable[[int], bool]) -> Ints:
        """Return the positions of all prompts that may be sampled, including up to `count` new ones from the source.
        Raise ValueError like `next`."""
        if self.requests is not None:
            self.requests.append((0, version, frozenset()))
        self._from_source(count, busy)
        self._readmit(version)
        return self.usable()

    def coming(self, max_prompts: int) -> Ints:
        """Return the positions of up to `max_prompts` prompts that come next in this epoch. If the epoch is about to
        end, or new prompts come from a source, return those of any usable prompts."""
        if self._sampler is not None:
            return self._sampler.coming(self.usable(), max_prompts)
        order = _distinct(self._order[self._cursor : self._cursor + max_prompts])
        if len(order) < max_prompts // 8 or self._source is not None:
            first = np.arange(min(self.pool_size, max_prompts))
            order = self._order[first] if len(self._order) == self.pool_size else self.in_pool(first)
        return order[[self._is_usable(position) for position in order.tolist()]]

    def usable(self) -> Ints:
        usable, pool = np.ones(len(self.ids), np.bool_), self.in_pool(np.arange(self.pool_size))
        usable[[*self.quarantined, *self.retired]] = False
        return pool[usable[pool]]

    @property
    def exhausted(self) -> bool:
        """True when every prompt is quarantined and no more come."""
        return self._source is None and len(self.quarantined) == len(self.ids)

    def quarantine(self, position: int) -> None:
        self.quarantined.add(position)
        self.retired.pop(position, None)

    def retire(self, position: int, version: int) -> None:
        if position not in self.quarantined:
            self.retired[position] = version

    @property
    def num_usable(self) -> int:
        return self.pool_size - len(self.quarantined) - len(self.retired)

    def _is_usable(self, position: int) -> bool:
        return position not in self.quarantined and position not in self.retired

    def _readmit(self, version: int) -> None:
        self.retirement.readmit(self.retired, version, self.pool_size - len(self.quarantined))

    def _begin_epoch(self, taken: set[int]) -> None:
        order = np.arange(self.pool_size) if self._turns is None else self._turns.copy()
        if self.shuffle:
            np.random.default_rng((self._seed, self._epoch)).shuffle(order)
        if taken:
            # A step may extend over two epochs. The prompts that it has already come last in the new one.
            later = np.isin(order, np.fromiter(taken, np.int64))
            order = np.concatenate([order[~later], order[later]])
        self._order, self._cursor = order, 0
        self._epoch += 1

    def _check_new(self, prompts: list[PromptId]) -> None:
        seen: set[PromptId] = set()
        for prompt in prompts:
            if not isinstance(prompt, str):
                raise ValueError(f"prompt {prompt!r} of type {type(prompt).__name__}, expected a text")
            if prompt in self.position or prompt in seen:
                raise ValueError(f"prompt {prompt!r} is there already")
            seen.add(prompt)

    def _from_source(self, count: int, busy: Callable[[int], bool]) -> list[int]:
        if self._source is None:
            return []
        fresh = list(islice(self._source, count))
        try:
            self._check_new(fresh)
        except ValueError:
            self._source = chain(fresh, self._source)
            raise
        if len(fresh) < count:
            self._source = None
        self._drawn += len(fresh)
        # Once the window is full, new prompts replace the oldest prompts of the source that are not busy.
        free = iter(list(islice((position for position in self._window_order if not busy(position)), len(fresh))))
        return [
            self._insert_prompt(prompt, next(free, None) if len(self._window_order) >= self._window else None)
            for prompt in fresh
        ]

    def _insert_prompt(self, prompt: PromptId, position: int | None) -> int:
        """Put a prompt from the source into this position, or into a new one if it is None. Return the position."""
        if position is None:
            self.add([prompt])
            position = len(self.ids) - 1
        else:
            del self._window_order[position]
            del self.position[self.ids[position]]
            self.quarantined.discard(position)
            self.readmission.forget(position)
            self.retired.pop(position, None)
            self.ids[position] = prompt
            self.position[prompt] = position
            self._reset(position)
        self._window_order[position] = None
        return position

    def state_dict(self) -> dict[str, Any]:
        return {
            "ids": list(self.ids),
            "quarantined": sorted(self.quarantined),
            "readmission": msgspec.to_builtins(self.readmission, str_keys=True),
            "retired": list(self.retired.items()),
            "epoch": self._epoch,
            "order": to_bytes(self._order, "<i8"),
            "cursor": self._cursor,
            "drawn": self._drawn,
            "window_order": list(self._window_order),
            "turns": None if self._sampler is None else self._sampler.state_dict(),
            "strata": list(self.strata.runs),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Raise ValueError if other prompts than the saved ones, or the same in another order, were added before."""
        ids = list(state["ids"])
        if self.ids and self.ids != ids:
            raise ValueError(f"it holds {len(ids)} prompts, other ones than the {len(self.ids)} of this allocator")
        self._grow(len(ids) - len(self.ids))
        added, self.ids = bool(self.ids), ids
        self.position = {prompt: i for i, prompt in enumerate(ids)}
        self.quarantined = set(state["quarantined"])
        self.readmission = msgspec.convert(state.get("readmission", {}), Quarantine, str_keys=True)
        self.retired = dict(state["retired"])
        self._epoch, self._cursor, self._drawn = state["epoch"], state["cursor"], state["drawn"]
        self._order = from_bytes(state["order"], "<i8")
        self._window_order = dict.fromkeys(state["window_order"])
        if turns := state.get("turns"):  # older states have none
            self._sampler = WeightedPromptSampler(self._seed)
            self._sampler.load_state_dict(turns)
        if "strata" in state:
            self.strata = Strata(state["strata"])
        elif not added:
            frequencies = self._sampler.frequencies.tolist() if self._sampler else [1.0] * len(ids)
            self.strata = Strata((1, frequency, "") for frequency in frequencies)


def _distinct(positions: Ints) -> Ints:
    return np.array([*dict.fromkeys(positions.tolist())], np.int64)
