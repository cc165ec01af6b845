"""Reads recorded outcomes: a file of records, the directory of a run, or the output of `gvm-stream prompts --json`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from statistics import fmean
from typing import Annotated, Any, TypeVar

import msgspec
import numpy as np
from msgspec import Meta

from gvm_stream.allocator import Features
from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.errors import ConfigError, DataError
from gvm_stream.tasks.data.json_files import Rows, read_json_rows
from gvm_stream.tasks.data.prompts import set_of

POOLED_VISITS = 20
"""Number of a prompt's first groups from which its pass rate is pooled."""
MAX_META_KEYS = 16

T = TypeVar("T")
Amount = Annotated[float, Meta(ge=0, le=1e9)]


class _Visit(msgspec.Struct):
    n: Annotated[int, Meta(ge=1, le=1_000_000)]
    k: Annotated[int, Meta(ge=0)]
    model: str = ""
    t: Amount = 0
    length: list[Amount] | None = None

    def __post_init__(self) -> None:
        if self.k > self.n:
            raise ValueError(f"k = {self.k} right ones of n = {self.n}, expected at most n")


class _Record(msgspec.Struct):
    visits: list[_Visit]
    meta: dict[str, Any] | None = None
    prompt_chars: Amount | None = None


class _Estimate(msgspec.Struct):
    pass_rate: Annotated[float, Meta(ge=0, le=1)]
    strength: Amount
    tokens: Amount
    prompt: str
    id: str


@dataclass(frozen=True, kw_only=True)
class Records:
    """Recorded outcomes of P prompts under one model."""

    rates: Floats
    costs: Floats
    """Mean length of a response; 1 if no lengths were recorded."""
    labels: dict[str, list[str | None]]
    lengths: Floats | None = None
    texts: list[str] | None = None
    strengths: Floats | None = None
    """Effective number of rollouts behind each rate, if the rates are a run's estimates."""
    history: Sequence[Sequence[tuple[int, int]]] = ()
    """(successes, rollouts) of each group of each prompt, in the order of time."""
    model: str = ""
    other_models: Sequence[str] = ()

    def features(self, rows: Ints) -> Features:
        return Features(
            labels={name: [values[i] for i in rows] for name, values in self.labels.items()},
            length=None if self.lengths is None else self.lengths[rows],
            tokens=None if self.texts is None else [self.texts[i] for i in rows],
        )

    def true_rates(self, rows: Ints, rng: np.random.Generator) -> Floats:
        """Return the recorded rates, or a draw from the posterior of a run, which has few rollouts of a prompt."""
        if self.strengths is None:
            return self.rates[rows]
        p, strength = self.rates[rows], self.strengths[rows]
        return rng.beta(strength * p + 1e-4, strength * (1 - p) + 1e-4)


def read_records(path: Path, model: str | None = None) -> Records:
    """Return the records of `model`, or of the first one. Raise DataError for what is not a file of records."""
    where = f"--records {path}"
    if path.is_dir():
        from gvm_stream.commands.prompt_rows import read_prompt_rows

        rows: Rows = enumerate(msgspec.to_builtins(read_prompt_rows(path)), 1)
    else:
        rows = read_json_rows(path, where)
    if (first := next(rows, None)) is None:
        raise DataError(f"{where} is empty; expected a line for each prompt")
    if "pass_rate" not in first[1]:
        return _of_model(_convert(chain([first], rows), _Record, where), model, where)
    if model is not None:
        raise ConfigError(f"--model {model} has no effect: {where} is of one run")
    estimates = sorted(_convert(chain([first], rows), _Estimate, where), key=lambda row: row.id)
    rates, strengths, costs = np.array([(row.pass_rate, row.strength, max(row.tokens, 1)) for row in estimates]).T
    texts, sets = [row.prompt for row in estimates], [set_of(row.id) or None for row in estimates]
    return Records(rates=rates, costs=costs, labels={"set": sets}, texts=texts, strengths=strengths)


def _convert(rows: Rows, kind: type[T], where: str) -> list[T]:
    found = []
    for number, row in rows:
        try:
            found.append(msgspec.convert(row, kind, strict=False))
        except (msgspec.ValidationError, UnicodeError) as error:
            raise DataError(f"{where}, line {number}: {error}; docs/policies.md describes the format") from error
    return found


def _of_model(records: list[_Record], model: str | None, where: str) -> Records:
    models = list(dict.fromkeys(visit.model for record in records for visit in record.visits))
    if not models:
        raise DataError(f"{where} has no prompt with a recorded group")
    model = models[0] if model is None else model
    if model not in models:
        raise ConfigError(f"--model {model} is not in {where}; expected one of {', '.join(map(repr, models))}")
    for record in records:
        record.visits = sorted((visit for visit in record.visits if visit.model == model), key=lambda visit: visit.t)
    records = [record for record in records if record.visits]
    pooled = [record.visits[:POOLED_VISITS] for record in records]
    lengths = [[x for visit in visits for x in visit.length or ()] for visits in pooled]
    metas = [record.meta or {} for record in records]
    keys = list(dict.fromkeys(key for meta in metas for key in meta))
    if len(keys) > MAX_META_KEYS:
        raise DataError(f"{where} has {len(keys)} different keys in `meta`, expected at most {MAX_META_KEYS}")
    return Records(
        rates=np.array([sum(v.k for v in visits) / sum(v.n for v in visits) for visits in pooled]),
        costs=_filled([max(fmean(of), 1) if of else None for of in lengths]),
        labels={key: [None if meta.get(key) is None else str(meta[key]) for meta in metas] for key in keys},
        lengths=_filled([record.prompt_chars for record in records]),
        history=[[(visit.k, visit.n) for visit in record.visits] for record in records],
        model=model,
        other_models=[other for other in models if other != model],
    )


def _filled(values: list[float | None]) -> Floats:
    """Return the values with their mean in place of those that are missing, or 1 if all are."""
    mean = fmean([value for value in values if value is not None] or [1.0])
    return np.array([mean if value is None else value for value in values])
