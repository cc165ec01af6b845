"""The record of each source of prompts: whether it has succeeded, how mixed its groups are, and if its reward rises.

A source is a value of a label, such as a file, a data set or a template. It is named by its column in the design
matrix, and 0 stands for none.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import msgspec
import numpy as np

from gvm_stream.allocator.arrays import Bools, Floats, Ints
from gvm_stream.allocator.estimates.design import DesignMatrix
from gvm_stream.allocator.types import ClosedGroup

MIN_ROLLOUTS = 32
"""Number of rollouts from which a source has a trend."""
MIXING_GROUPS = 128
"""Number of a source's groups after which the weight of one in `SourceRecord.mixing` has decayed to 1/e."""
PRIOR_MIXING, PRIOR_VARIANCE = 0.7, 1.0
"""`SourceRecord.mixing` before any group, and its weight, which is that of four groups at the pass rate 1/2."""
DOUBT_FAILURES = 8
"""Number of failures after which a source without a success has half of that."""


class Sources(NamedTuple):
    """The sources under one label: that of each prompt [B], and all that there are."""

    of_prompts: Ints
    every: list[int]


def sources_of(design: DesignMatrix, prompts: Ints) -> list[Sources]:
    """Return the sources under each label that any of these prompts has."""
    found = []
    for columns in design.label_columns(prompts):
        name = design.names[columns.max(initial=0)]
        if name.startswith("labels["):
            found.append(Sources(columns, [column for column, other in enumerate(design.names) if other == name]))
    return found


class Trend(msgspec.Struct, array_like=True):
    """A regression of rewards on time, by Welford's update."""

    count: int = 0
    time: float = 0.0
    reward: float = 0.0
    """Means."""
    time_squares: float = 0.0
    reward_squares: float = 0.0
    products: float = 0.0
    """Sums over the deviations from these means."""

    def add(self, time: float, reward: float) -> None:
        self.count += 1
        later, higher = time - self.time, reward - self.reward
        self.time += later / self.count
        self.reward += higher / self.count
        self.time_squares += later * (time - self.time)
        self.reward_squares += higher * (reward - self.reward)
        self.products += later * (reward - self.reward)

    def slope(self) -> tuple[float, float]:
        """Return the slope and its standard error, both in standard deviations of the reward."""
        if self.count < MIN_ROLLOUTS or not (self.time_squares > 0 and 0 < self.reward_squares < math.inf):
            return 0.0, math.inf
        deviation = math.sqrt(self.reward_squares / self.count)
        return self.products / self.time_squares / deviation, 1 / math.sqrt(self.time_squares)


class SourceRecord(msgspec.Struct, array_like=True):
    trend: Trend = msgspec.field(default_factory=Trend)
    successes: int = 0
    groups: float = 0.0
    rates: float = 0.0
    variances: float = 0.0
    """Discounted number of groups of two or more, and the sums of the means and variances of their successes."""

    def add(self, time: float, group: ClosedGroup) -> None:
        for member in group.members:
            self.trend.add(time, member.reward)
        self.successes += group.successes
        if (size := group.successes + group.failures) > 1:
            keep = math.exp(-1 / MIXING_GROUPS)
            self.groups = keep * self.groups + 1
            self.rates = keep * self.rates + group.successes / size
            self.variances = keep * self.variances + group.successes * group.failures / size / (size - 1)

    @property
    def mixing(self) -> float:
        """Share of p (1 - p) that shows within a group. It is 0 if each prompt either always succeeds or never does."""
        if not self.successes:
            return PRIOR_MIXING * DOUBT_FAILURES / (DOUBT_FAILURES + self.trend.count)
        total = self.rates * (1 - self.rates / self.groups) if self.groups else 0.0
        return (self.variances + PRIOR_MIXING * PRIOR_VARIANCE) / (total + PRIOR_VARIANCE)


class SourceFacts(NamedTuple):
    """What is known of the sources of B prompts under one label. Arrays are [B]."""

    source: Ints
    slope: Floats
    error: Floats
    """As in `Trend.slope`."""
    mixing: Floats
    """As in `SourceRecord.mixing`; NaN for a prompt without a source."""
    never_succeeded: Bools
    failures: int
    """Number of rollouts of all sources of this label that have never succeeded."""

    def take(self, which: Bools) -> SourceFacts:
        return self._replace(
            source=self.source[which],
            slope=self.slope[which],
            error=self.error[which],
            mixing=self.mixing[which],
            never_succeeded=self.never_succeeded[which],
        )


class SourceRecords(msgspec.Struct):
    records: dict[str, SourceRecord] = {}
    """By the source as text."""
    groups: int = 0
    """Number of groups so far, which is the time of the trends."""

    def observe(self, labels: Sequence[Sources], groups: Sequence[ClosedGroup]) -> None:
        """Take the groups of a batch, and the sources of their prompts."""
        self.groups += len(groups)
        for sources in labels:
            for source, group in zip(sources.of_prompts.tolist(), groups, strict=True):
                if source:
                    self.records.setdefault(str(source), SourceRecord()).add(self.groups, group)

    def of(self, sources: Sources) -> SourceFacts:
        found, places = np.unique(sources.of_prompts, return_inverse=True)
        records, has_source = [self._record(source) for source in found.tolist()], found > 0
        slope, error = np.array([record.trend.slope() for record in records]).T
        return SourceFacts(
            source=sources.of_prompts,
            slope=slope[places],
            error=error[places],
            mixing=np.where(has_source, [record.mixing for record in records], np.nan)[places],
            never_succeeded=(has_source & [not record.successes for record in records])[places],
            failures=sum(record.trend.count for record in map(self._record, sources.every) if not record.successes),
        )

    def _record(self, source: int) -> SourceRecord:
        return self.records.get(str(source)) or SourceRecord()
