"""The rows that the allocator may choose from inside TRL.

If TRL's data loader only shuffles a data set, its order means nothing, and the allocator draws from the whole data set.
Any other order, and any change to the rows, is the script's intent. The allocator then chooses among the rows that have
been delivered last, as they were delivered.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterable, Sequence
from contextlib import suppress
from copy import deepcopy
from itertools import groupby
from typing import Any

import numpy as np
import trl
from accelerate.utils import gather_object
from datasets import Dataset
from trl.trainer.utils import RepeatSampler, identity

from gvm_stream.allocator import FixedGroups, Settings
from gvm_stream.allocator.selection.draw import MIN_CANDIDATES
from gvm_stream.integrations.features import row_features
from gvm_stream.integrations.migrate import migrate_state
from gvm_stream.integrations.row_ids import numbered, row_id, row_ids, shared

STORED = Dataset, list, tuple
"""Types of data sets whose rows can be read beforehand."""
WINDOW_SHARE = 1 / 8
"""Greatest share of an epoch by which a row is sampled later than it was delivered, unless the epoch is very short."""


class Rows:
    def __init__(
        self, dataset: Any, settings: Settings, unit: int, args: trl.GRPOConfig, label_columns: Sequence[str]
    ) -> None:
        """`unit` is the number of rollouts that all group sizes are multiples of."""
        if dataset is None:
            raise ValueError("train_dataset = None, expected rows to choose among, also with an environment_factory")
        if not isinstance(dataset, STORED):
            raise ValueError(
                f"train_dataset is of type {type(dataset).__name__}, expected a datasets.Dataset, whose rows the "
                "allocator can come back to; Dataset.from_list(list(stream.take(n))) makes one of a stream"
            )
        self._settings, self._args, self._label_columns = settings, args, label_columns
        does = settings.capabilities
        self._selects = does.meets_target or does.draws_prompts or does.picks_prompts
        self.repeats: int = args.num_generations if does.meets_target else int(settings.budget.rollouts)
        """Number of times that the data loader is to deliver a row. It sets the length of an epoch."""
        self._loader: Any = None
        self._groups_per_step = args.generation_batch_size // unit
        self._read(dataset)
        names = [*dict.fromkeys(self._ids)]
        self.groups = FixedGroups(settings, unit, names, seed=args.seed)
        self._describe(names, map(self._row, names))
        self._window: list[tuple[str, Any]] | None = None
        """Ids and contents of the rows that were delivered last, or None while the whole data set is drawn from."""
        self._window_size = 0

    def begin(self, loader: Any, state: dict[str, Any] | None) -> None:
        """Take the data loader of a call of `train`, and the state of the checkpoint that it resumes from."""
        self._loader, self._window = loader, None
        if (dataset := getattr(loader, "dataset", None)) is not self._dataset:
            self._read(dataset if isinstance(dataset, STORED) else None)
        if state:
            self._load(state)
        names = dict.fromkeys(self._ids)
        new = [name for name in names if name not in self.groups.allocator.prompts.position]
        if state and new:
            warnings.warn(
                f"train_dataset has {len(new)} of {len(names)} rows that the checkpoint's had not, or with "
                "other values: the allocator starts over for these",
                stacklevel=1,
            )
        self._add(new, map(self._row, new))
        if cause := self._own_order():
            self._follow(cause, (state or {}).get("window", ()))
        else:
            self._offer(self._ids, shuffle=True)

    def plan(self, delivered: Sequence[Any], edited: bool, mine: slice) -> tuple[list[str], list[Any]]:
        """Return the id of each rollout of the next generation batch, and the rows of `mine`. `delivered` are the rows
        that TRL would sample in this process, and `edited` is true if they are not those of the data loader."""
        if self._window is None and any(gather_object([edited])):
            self._follow("the script changes the inputs of the trainer")
        rows = {} if self._window is None else self._advance(self._window, delivered)
        planned = [name for name in self.groups.step() for _ in range(self.groups.n)]
        # Each rollout gets a row of its own, because TRL and reward functions write into it.
        return planned, [deepcopy(rows[i] if rows else self._row(i)) for i in planned[mine]]

    def state_dict(self) -> dict[str, Any]:
        return self.groups.state_dict() | {"window": [name for name, _ in self._window or ()]}

    def _read(self, dataset: Any) -> None:
        if dataset is not None and len(dataset) < (prompts := self._settings.prompts_per_step):
            raise ValueError(
                f"train_dataset has {len(dataset)} rows, expected at least the {prompts} prompts of a batch with "
                f"generation_batch_size = {self._args.generation_batch_size}"
            )
        ids = row_ids(dataset or ())
        self._dataset, self._index_of = dataset, {name: i for i, name in enumerate(numbered(ids))}
        self._ids = shared(ids, self._groups_per_step)
        """The allocator's id of each row."""

    def _row(self, name: str) -> Any:
        return self._dataset[self._index_of[name]]

    def _load(self, state: dict[str, Any]) -> None:
        migrate_state(state, self._index_of)
        ids = state["roster"]["ids"]
        if ids != self.groups.allocator.prompts.ids:
            self.groups = FixedGroups(self._settings, self.groups.n, ids, seed=self._args.seed)
        self.groups.load_state_dict(state)

    def _own_order(self) -> str:
        """Return why the data loader does more than shuffle a data set, or an empty string."""
        sampler: Any = self._loader
        while hasattr(sampler, "batch_sampler"):  # accelerate wraps it for several processes
            sampler = sampler.batch_sampler
        sampler = getattr(sampler, "sampler", sampler)
        if type(sampler) is not RepeatSampler or sampler.data_source is not self._dataset:
            return "the script has its own sampler or data loader"
        if self._loader.collate_fn is not identity:
            return "the script has its own data_collator"
        return "" if sampler.shuffle else "shuffle_dataset = False"

    def _follow(self, cause: str, delivered: Iterable[str] = ()) -> None:
        batch = self._args.generation_batch_size
        size = self._settings.prompts_per_step
        if self._selects:  # enough for groups of one
            epoch = math.inf
            with suppress(TypeError):  # it has no length
                batches = len(self._loader) / (self._args.num_iterations * self._args.steps_per_generation)
                epoch = batches * batch / self.repeats
            size = int(max(size, batch / self.repeats, min(MIN_CANDIDATES, epoch), min(batch, WINDOW_SHARE * epoch)))
            warnings.warn(
                f"{cause}, so the allocator keeps to that and chooses among the last {size} rows only; it gains more "
                "if it may draw from a whole shuffled train_dataset",
                stacklevel=1,
            )
        if alpha := self._settings.retire_alpha:
            raise ValueError(f"allocation.retire_alpha = {alpha} has no effect, because {cause}; expected 0")
        known = ((name, self._row(name)) for name in delivered if name in self._index_of)
        self._window, self._window_size = [*known], size

    def _advance(self, window: list[tuple[str, Any]], delivered: Sequence[Any]) -> dict[str, Any]:
        """Add the rows of all processes to the window, offer it to the allocator, and return its rows by their ids."""
        own = [row_id(row) for row in delivered]
        rows = dict(gather_object([*dict(zip(own, delivered, strict=True)).items()]))
        runs = ((name, len([*run])) for name, run in groupby(gather_object(own)))
        arrived = [name for name, length in runs for _ in range(math.ceil(length / self.repeats))]
        if len(arrived) > self._settings.prompts_per_step and not self._selects:
            raise ValueError(
                f"the sampler or data loader has delivered {len(arrived)} groups of equal rows in a batch, expected "
                f"{self._args.generation_batch_size // self.repeats} groups of {self.repeats}: repeat each row "
                'trainer.num_generations times, or use allocation="adaptive"'
            )
        window += [(name, rows[name]) for name in arrived]
        del window[: -max(self._window_size, len(arrived))]
        rows = dict(zip(numbered(name for name, _ in window), (row for _, row in window), strict=True))
        new = [name for name in rows if name not in self.groups.allocator.prompts.position]
        self._add(new, map(rows.get, new))
        self._offer(rows, shuffle=self._selects)
        return rows

    def _offer(self, ids: Iterable[str], *, shuffle: bool) -> None:
        prompts = self.groups.allocator.prompts
        prompts.shuffle = shuffle
        positions = np.array([prompts.position[name] for name in ids])
        prompts.offer(np.sort(positions) if shuffle else positions)

    def _add(self, ids: list[str], rows: Iterable[Any]) -> None:
        if ids:
            self.groups.allocator.add(ids)
            self._describe(ids, rows)

    def _describe(self, ids: list[str], rows: Iterable[Any]) -> None:
        if self._settings.learns or self._label_columns:
            self.groups.describe(ids, row_features(rows, self._label_columns))
