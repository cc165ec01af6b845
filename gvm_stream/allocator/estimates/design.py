"""The design matrix of the regressions over prompts, kept as one compact block for each feature."""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b
from typing import Any, Self

import numpy as np
import numpy.typing as npt

from gvm_stream.allocator.arrays import Bools, Floats, Ints, pack, unpack, with_room
from gvm_stream.allocator.estimates.features import CHUNK, Encoded
from gvm_stream.allocator.estimates.templates import MIN_PROMPTS, Templates

MAX_FEATURES = 24
MAX_LABELS = 4096
"""Maximum number of distinct values tracked for a categorical feature. Further values count as missing."""
MAX_LABEL_COLUMNS = 256
MIN_LABEL_PROMPTS = 4
"""Number of prompts that must have a categorical value before it gets a column; the most frequent values come first."""
SCALE_PROMPTS = 1024
"""Number of prompts with a feature after which its normalisation (means and scales) is frozen."""
PASS_RATE = "pass_rate"
TEMPLATES = ("labels[beginning]", "labels[ending]")
"""Names of the labels that are derived from the tokens. The names of given labels have quotes."""
SAME_SHARE = 0.9
"""Share of the prompts of a template and of another label that must have both for the template to add nothing."""


class LabelBlock:
    """One-hot columns of a categorical feature."""

    def __init__(self) -> None:
        self.rows = np.zeros(0, np.int16)
        """Code of each prompt's value, from 1; 0 for none."""
        self._codes: dict[str, int] = {}
        self._counts = np.zeros(MAX_LABELS + 1, np.int64)
        self._columns = np.zeros(MAX_LABELS + 1, np.int16)
        """Column of each code; 0, that of the intercept, for none."""

    def set(self, prompts: Ints, values: list[str | None], width: int) -> int:
        """Store the values. Return the number of columns that this adds to a matrix of `width` columns."""
        before = self._store(prompts, values)
        np.add.at(self._counts, self.rows[prompts], self.rows[prompts] != before)
        return self._add_columns((self._counts >= MIN_LABEL_PROMPTS) & (self._columns == 0), width)

    def _store(self, prompts: Ints, values: Sequence[str | None]) -> npt.NDArray[np.int16]:
        """Return the codes that the prompts had before."""
        codes = self._codes
        for value in dict.fromkeys(values):
            if value is not None and len(codes) < MAX_LABELS:
                codes.setdefault(value, len(codes) + 1)
        before = self.rows[prompts]
        self.rows[prompts] = [0 if value is None else codes.get(value, 0) for value in values]
        return before

    def _add_columns(self, wanted: Bools, width: int) -> int:
        """Give columns to the codes that are `wanted`, as far as there is room. Return their number."""
        due = 1 + np.flatnonzero(wanted[1:])
        due = due[np.argsort(-self._counts[due], kind="stable")][: MAX_LABEL_COLUMNS - np.count_nonzero(self._columns)]
        self._columns[due] = width + np.arange(len(due))
        return len(due)

    def columns(self, prompts: Ints) -> Ints:
        return self._columns[self.rows[prompts]].astype(np.int64)

    def fill(self, matrix: Floats, prompts: Ints) -> None:
        matrix[np.arange(len(prompts)), self.columns(prompts)] = 1

    def times(self, prompts: Ints, weights: Floats) -> Floats:
        columns = self.columns(prompts)
        return np.where(columns[:, None] > 0, weights[columns], 0.0)

    def state_dict(self, size: int) -> dict[str, Any]:
        used = len(self._codes) + 1
        arrays = self.rows[:size], self._counts[:used], self._columns[:used]
        return {"labels": list(self._codes), "arrays": [pack(array) for array in arrays]}

    @classmethod
    def from_state(cls, state: dict[str, Any]) -> Self:
        block, used = cls(), len(state["labels"]) + 1
        block._codes = {label: code for code, label in enumerate(state["labels"], 1)}
        block.rows, block._counts[:used], block._columns[:used] = map(unpack, state["arrays"])
        return block


class TemplateBlock(LabelBlock):
    """One-hot columns of the prompts' templates. There is none for a template that all prompts have, or that
    another label stands for."""

    def __init__(self) -> None:
        super().__init__()
        self.templates = Templates()
        self._decided = np.zeros(MAX_LABELS + 1, np.bool_)
        """Whether each code has been given a column, or been refused one."""

    @property
    def used(self) -> bool:
        return bool(self._columns.any())

    def derive(self, prompts: Ints, spellings: list[str], others: Sequence[LabelBlock], width: int) -> int:
        """Store the templates. Return the number of columns that this adds to a matrix of `width` columns."""
        found = self.templates.add(prompts.tolist(), spellings)
        names = {one: blake2b(one.encode(), digest_size=8).hexdigest() for one in set(found.values())}
        prompts = np.fromiter(found, np.int64)
        np.subtract.at(self._counts, self._store(prompts, [names[template] for template in found.values()]), 1)
        np.add.at(self._counts, self.rows[prompts], 1)
        frequent = self._counts >= MIN_PROMPTS
        due = frequent & ~self._decided
        if np.count_nonzero(frequent[1:]) < 2 or not due[1:].any():
            return 0
        self._decided |= due
        for label in others:
            due[self._same_as(label)] = False
        return self._add_columns(due, width)

    def _same_as(self, label: LabelBlock) -> Ints:
        """Return the codes of the templates that have the same prompts as a column of the label."""
        own, other = self.rows.astype(np.int64), label.rows[: len(self.rows)].astype(np.int64)
        pairs, both = np.unique(own[: len(other)] * (MAX_LABELS + 1) + other, return_counts=True)
        codes, values = np.divmod(pairs, MAX_LABELS + 1)
        larger = np.maximum(np.bincount(own)[codes], np.bincount(other)[values])
        return np.asarray(codes[(label._columns[values] > 0) & (both >= SAME_SHARE * larger)])

    def state_dict(self, size: int) -> dict[str, Any]:
        decided = np.flatnonzero(self._decided).tolist()
        return super().state_dict(size) | {"templates": self.templates.state_dict(), "decided": decided}

    @classmethod
    def from_state(cls, state: dict[str, Any]) -> Self:
        block = super().from_state(state)
        block.templates.load_state_dict(state["templates"])
        block._decided[list(state["decided"])] = True
        return block


class DenseBlock:
    """Columns of a numeric feature, centred and scaled so that their variances add up to 1. A prompt without the
    feature gets the mean."""

    def __init__(self, first: int, width: int, dtype: npt.DTypeLike) -> None:
        self.rows = np.zeros((0, 1 + width), dtype)
        """Design row of each prompt: a 1 followed by the feature's values; all 0 if it lacks the feature."""
        self._columns = slice(first, first + width)
        self._mean, self._scale, self._scaled_by = np.zeros(width), np.zeros(width), 0

    def set(self, prompts: Ints, values: npt.NDArray[Any]) -> None:
        self.rows[prompts, 0], self.rows[prompts, 1:] = 1, values
        if self._scaled_by < SCALE_PROMPTS and len(prompts):
            known = np.flatnonzero(self.rows[:, 0])
            some = self.rows[known[:: 1 + len(known) // (8 * SCALE_PROMPTS)], 1:].astype(np.float64)
            variance = some.var(axis=0)
            if self.rows.dtype.kind == "i":  # hashed counts have one unit; rare ones are not blown up
                variance[:] = variance.mean()
            self._mean, self._scaled_by = some.mean(axis=0), len(known) if variance.any() else 0
            self._scale = np.where(variance > 0, len(variance) * variance, np.inf) ** -0.5

    def fill(self, matrix: Floats, prompts: Ints) -> None:
        rows = self.rows[prompts]
        matrix[:, self._columns] = (rows[:, 1:] - self._mean) * self._scale
        matrix[rows[:, 0] == 0, self._columns] = 0

    def times(self, prompts: Ints, weights: Floats) -> Floats:
        scaled = weights[self._columns] * self._scale[:, None]
        product: Floats = self.rows[prompts].astype(np.float64) @ np.vstack([-self._mean @ scaled, scaled])
        return product

    def state_dict(self, size: int) -> dict[str, Any]:
        arrays = [pack(array) for array in (self.rows[:size], self._mean, self._scale)]
        return {"first": self._columns.start, "scaled_by": self._scaled_by, "arrays": arrays}

    @classmethod
    def from_state(cls, state: dict[str, Any]) -> DenseBlock:
        rows, mean, scale = map(unpack, state["arrays"])
        block = cls(state["first"], len(mean), rows.dtype)
        block.rows, block._mean, block._scale, block._scaled_by = rows, mean, scale, state["scaled_by"]
        return block


class DesignMatrix:
    """Feature matrix with one row per prompt. Column 0 is the intercept; columns are added as features arrive."""

    def __init__(self) -> None:
        self._blocks: dict[str, LabelBlock | DenseBlock] = {}
        self._sizes: dict[str, int] = {}
        self._size = 0
        self.names = [""]
        """Name of the feature of each column."""
        self.finds_templates = True
        """False to describe prompts as 006d0d4d and earlier versions did, whose journals replay only so."""

    def grow(self, count: int) -> None:
        self._size += count
        for block in self._blocks.values():
            block.rows = with_room(block.rows, self._size)

    def reset(self, prompt: int) -> None:
        for block in self._blocks.values():
            block.rows[prompt] = 0
            if isinstance(block, TemplateBlock):
                block.templates.forget(prompt)

    def check(self, encoded: Encoded) -> None:
        """Raise ValueError for features that do not fit those that were set before."""
        for name, size in encoded.sizes.items():
            if self._sizes.get(name, size) != size:
                raise ValueError(f"feature {name} has {size} numbers a prompt, expected {self._sizes[name]} as before")
        names = [name for name in {**self._blocks, **encoded.labels, **encoded.dense} if name not in TEMPLATES]
        if len(names) > MAX_FEATURES:
            raise ValueError(f"feature {names[-1]} is one of {len(names)}, expected at most {MAX_FEATURES}")

    def set(self, prompts: Ints, encoded: Encoded) -> None:
        self._sizes |= encoded.sizes
        for name, labels in encoded.labels.items():
            block = self._blocks.setdefault(name, LabelBlock())
            assert isinstance(block, LabelBlock)
            self.grow(0)
            self.names += [name] * block.set(prompts, labels, len(self.names))
        for name, values in encoded.dense.items():
            self._set_dense(name, prompts, values)
        if encoded.logits is not None and (known := ~np.isnan(encoded.logits)).any():
            self._set_dense(PASS_RATE, prompts[known], encoded.logits[known, None].astype(np.float32))
        if encoded.spellings is not None and self.finds_templates:
            self._set_templates(TEMPLATES[0], prompts, encoded.spellings)
            self._set_templates(TEMPLATES[1], prompts, [spelling[::-1] for spelling in encoded.spellings])

    def matrix(self, prompts: Ints) -> Floats:
        """Return the rows of some prompts, [N, D]."""
        matrix = np.zeros((len(prompts), len(self.names)))
        matrix[:, 0] = 1
        for block in self._blocks.values():
            block.fill(matrix, prompts)
        return matrix

    def times(self, prompts: Ints, weights: Floats) -> Floats:
        """Return `matrix(prompts) @ weights`, [N, K], without building the matrix."""
        product = np.tile(weights[0], (len(prompts), 1))
        for first in range(0, len(prompts), CHUNK):
            for block in self._blocks.values():
                product[first : first + CHUNK] += block.times(prompts[first : first + CHUNK], weights)
        return product

    def label_columns(self, prompts: Ints) -> list[Ints]:
        """Return for each categorical feature the column of each prompt's value [N]; 0 if it has none."""
        blocks = [block for block in self._blocks.values() if isinstance(block, LabelBlock)]
        return [block.columns(prompts) for block in blocks if not isinstance(block, TemplateBlock) or block.used]

    def logits(self, prompts: Ints, default: float) -> Floats:
        """Return the logits of the pass rates [N], and `default` for a prompt without one."""
        if PASS_RATE not in self._blocks:
            return np.full(len(prompts), default)
        known, logits = self._blocks[PASS_RATE].rows[prompts].astype(np.float64).T
        return np.where(known > 0, logits, default)

    def state_dict(self) -> dict[str, Any]:
        blocks = {name: block.state_dict(self._size) for name, block in self._blocks.items()}
        return {"names": list(self.names), "sizes": dict(self._sizes), "blocks": blocks}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.names, self._sizes = list(state["names"]), dict(state["sizes"])
        self._blocks = {name: _load_block(block) for name, block in state["blocks"].items()}

    def _set_templates(self, name: str, prompts: Ints, spellings: list[str]) -> None:
        if name not in self._blocks:
            self._blocks[name] = TemplateBlock()
            self.grow(0)
        block = self._blocks[name]
        assert isinstance(block, TemplateBlock)
        others = [
            other
            for key, other in self._blocks.items()
            if isinstance(other, LabelBlock) and key.startswith("labels[") and other is not block
        ]
        self.names += [name] * block.derive(prompts, spellings, others, len(self.names))

    def _set_dense(self, name: str, prompts: Ints, values: npt.NDArray[Any]) -> None:
        if name not in self._blocks:
            self._blocks[name] = DenseBlock(len(self.names), values.shape[1], values.dtype)
            self.names += [name] * values.shape[1]
            self.grow(0)
        block = self._blocks[name]
        assert isinstance(block, DenseBlock)
        block.set(prompts, values)


def _load_block(state: dict[str, Any]) -> LabelBlock | DenseBlock:
    if "templates" in state:
        return TemplateBlock.from_state(state)
    return LabelBlock.from_state(state) if "labels" in state else DenseBlock.from_state(state)
