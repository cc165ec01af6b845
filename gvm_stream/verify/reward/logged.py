"""Takes what a reward function passes to TRL's `log_metric` and `log_extra` during one call."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from statistics import fmean

from gvm_stream.verify.reward.result import finite_number, shortened

MAX_CHARACTERS = 200
"""Length of a value above which its middle is left out, so that a worked solution leaves room for other columns."""


class Logged:
    """The two functions have the parameter names of TRL's."""

    def __init__(self) -> None:
        self._metrics: dict[str, list[float]] = defaultdict(list)
        self.columns: dict[str, list[str]] = defaultdict(list)

    def log_metric(self, name: str, value: object) -> None:
        if (number := finite_number(value)) is not None:
            self._metrics[str(name)].append(number)

    def log_extra(self, column: str, values: Iterable[object]) -> None:
        self.columns[shortened(str(column))].extend(map(_text, values))

    def means(self) -> dict[str, float]:
        return {name: fmean(values) for name, values in self._metrics.items()}

    def remarks(self, index: int, count: int) -> list[str]:
        """Return the columns of one of `count` completions, as people read them."""
        return [
            f"{name} = {values[index]}"
            if len(values) == count
            else f"{name}: log_extra got {len(values)} values, expected one for each completion: {count}"
            for name, values in self.columns.items()
        ]


def _text(value: object) -> str:
    text, half = str(value), MAX_CHARACTERS // 2
    return shortened(text if len(text) <= MAX_CHARACTERS else f"{text[:half]}...{text[-half:]}")
