"""Lets all processes mean the same task, although each loads the environment again and may draw other tasks.

One process lists the tasks of a run. A rollout then names its task by content, and brings the content along.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from hashlib import blake2b
from itertools import islice
from operator import itemgetter
from pathlib import PurePath
from typing import Any, NamedTuple, Protocol

import msgspec
import numpy as np

from gvm_stream.tasks.environments import messages as m

MAX_DATA_BYTES = 2**16
"""Size of the largest task that travels with each of its rollouts. A larger one is looked up by its key."""
NUMBERS = ("idx", "example_id")
"""Fields in which `verifiers` numbers the tasks. Two tasks that differ in nothing else are the same."""
MAX_READ_PER_TASK = 100
"""Largest number of tasks read for each one that is taken, because a generator may be endless without saying so."""


class Unplayable(Exception):
    """Raised if a rollout shows that the tasks cannot be played with these settings. It ends the run."""


class TaskSample(NamedTuple):
    """The tasks of one split, at most `environment.size`."""

    taken: list[Any]
    """A seeded random sample, in the order of the environment."""
    first: list[Any]
    """The first tasks, which the stored prompts of older runs name."""
    left_out: int


def sample_tasks(tasks: Iterable[Any], size: int, *, bounded: bool = True) -> TaskSample:
    """Return a reservoir sample of `size` tasks, or the first ones if they are not `bounded`."""
    remaining, generator = iter(tasks), random.Random(0)
    first = list(islice(remaining, size))
    taken, left_out = list(enumerate(first)), 0
    for left_out, task in enumerate(islice(remaining, MAX_READ_PER_TASK * size * bounded), 1):
        if (slot := generator.randrange(size + left_out)) < size:
            taken[slot] = size + left_out, task
    return TaskSample([task for _, task in sorted(taken, key=itemgetter(0))], first, left_out)


class Source(Protocol):
    """The tasks of an environment, in the form of its version of `verifiers`."""

    tasks: dict[m.Split, TaskSample]

    def shown(self, task: Any) -> m.Task: ...  # noqa: ANN401

    def content(self, task: Any) -> dict[str, Any]: ...  # noqa: ANN401

    def rebuild(self, split: m.Split, data: str) -> object:
        """Return the task whose content is this JSON text."""


@contextmanager
def seeded() -> Iterator[None]:
    """Make the global generators draw the same in every process, within the block only."""
    random.seed(0)
    np.random.seed(0)
    try:
        yield
    finally:
        random.seed()
        np.random.seed()


class Catalog:
    def __init__(self, source: Source) -> None:
        self._source = source
        self._keys = {split: [_key(source.content(task)) for task in of.taken] for split, of in source.tasks.items()}
        self._by_key = {
            _key(source.content(task)): task for of in source.tasks.values() if of.left_out for task in of.first
        }
        for split, keys in self._keys.items():
            self._by_key.update(zip(keys, source.tasks[split].taken, strict=True))

    def listed(self) -> m.Tasks:
        left_out: dict[str, int] = {split: of.left_out for split, of in self._source.tasks.items() if of.left_out}
        return m.Tasks(train=self._listed("train"), heldout=self._listed("heldout"), beyond_size=left_out)

    def find(self, begin: m.Begin) -> object:
        """Return the task of a rollout. Raise LookupError if this process neither has it nor can make it."""
        if not begin.key:
            return self._source.tasks[begin.split].first[begin.task]
        if begin.key in self._keys[begin.split][begin.task : begin.task + 1]:
            return self._source.tasks[begin.split].taken[begin.task]
        if begin.data:
            return self._source.rebuild(begin.split, begin.data)
        if begin.key not in self._by_key:
            raise LookupError(
                f"its tasks differ between processes, and {begin.split} task {begin.task + 1} cannot be sent as JSON "
                f"of at most {MAX_DATA_BYTES} bytes: draw the tasks with a seed"
            )
        return self._by_key[begin.key]

    def _listed(self, split: m.Split) -> list[m.Task]:
        return [
            msgspec.structs.replace(self._source.shown(task), key=key, data=self._data(split, task))
            for key, task in zip(self._keys[split], self._source.tasks[split].taken, strict=True)
        ]

    def _data(self, split: m.Split, task: object) -> str:
        """Return the task as JSON, or nothing if that is large or would not give the same task again."""
        content = self._source.content(task)
        with suppress(Exception):  # the constructor of a task may raise anything
            data = msgspec.json.encode(content, enc_hook=str)
            if len(data) <= MAX_DATA_BYTES:
                again = self._source.rebuild(split, data.decode())
                if type(again) is type(task) and self._source.content(again) == content:
                    return data.decode()
        return ""


def _key(content: dict[str, Any]) -> str:
    essence = {name: value for name, value in sorted(content.items()) if name not in NUMBERS}
    return blake2b(repr(msgspec.to_builtins(essence, enc_hook=_plain)).encode(), digest_size=12).hexdigest()


def _plain(value: object) -> object:
    """Objects count by their type, because their text may hold an address."""
    if isinstance(value, np.ndarray | np.generic):
        return value.tolist()
    return str(value) if isinstance(value, PurePath) else type(value).__name__
