"""Which sources of a mixture got the tokens, and why. The summary and the report take their words from here.

The sources are the training sets, or the values of one label column. Only their shares may be added up, because a
prompt has a category in every column.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from gvm_stream.allocator.selection.states import MARGIN
from gvm_stream.runner.display.terminal import share
from gvm_stream.stream.report.heldout_scores import Measure, measure_of
from gvm_stream.stream.report.schema import CategoryReport, RunReport
from gvm_stream.tasks.data.features import DERIVED

WORDS = {"active": "active", "solved": "solved", "hopeless": "hopeless", None: "unknown"}
"""The states in the order in which they are shown."""
NAMED, NAME_CHARACTERS = 3, 40
"""Number of sources that a sentence names, and greatest length of a name in it."""


class DataSource(NamedTuple):
    name: str
    state: str | None
    prompt_share: float
    token_share: float
    row: CategoryReport


class Mixture(NamedTuple):
    column: str | None
    sources: list[DataSource]
    """Ordered by state, and then from the most tokens to the fewest."""

    @property
    def title(self) -> str:
        return "training set" if self.column is None else _short(self.column)

    def in_states(self, *states: str | None) -> list[DataSource]:
        return [source for source in self.sources if source.state in states]

    @property
    def without_signal(self) -> float:
        """Share of the prompts that are in sources with little to teach."""
        return prompt_share(self.in_states("solved", "hopeless"))

    @property
    def set_apart(self) -> float:
        """That share, in which a source counts less the more its outcomes vary: it may hide one that is active."""
        return sum(
            source.prompt_share * (1 - min(rate, 1 - rate) / MARGIN)
            for source in self.in_states("solved", "hopeless")
            if (rate := source.row["pass_rate"]) is not None
        )


def prompt_share(sources: list[DataSource]) -> float:
    return sum(source.prompt_share for source in sources)


def token_share(sources: list[DataSource]) -> float:
    return sum(source.token_share for source in sources)


def mixtures(report: RunReport) -> list[Mixture]:
    """Return each division of the prompts into several sources. The first sets apart the most prompts as solved or
    hopeless, whatever tokens they got. Among equals, the user's own columns come first. An older report has none."""
    columns: dict[str | None, list[DataSource]] = {}
    for name, row in report["allocation"].get("categories", {}).items():
        if (tokens := row.get("token_share")) is not None:
            column = row["column"]
            value = name.removeprefix("set " if column is None else f"{column}: ")
            columns.setdefault(column, []).append(DataSource(value, row["state"], row["prompt_share"], tokens, row))
    found = [
        Mixture(column, sorted(sources, key=lambda one: ([*WORDS].index(one.state), -one.token_share)))
        for column, sources in columns.items()
        if len(sources) > 1
    ]
    return sorted(found, key=lambda one: (-round(one.set_apart, 2), one.column in DERIVED, len(one.sources)))


def overview(mixture: Mixture) -> str:
    covered = prompt_share(mixture.sources)
    rest = f"; {percent(1 - covered)} of the prompts are in none of them" if covered < 0.995 else ""
    by = "" if mixture.title == "source" else f" by {mixture.title}"
    return f"{len(mixture.sources):,} sources{by}{rest}"


def by_state(mixture: Mixture, measure: Measure) -> Iterator[tuple[str, str]]:
    """Yield the number of sources in each state, and what they got and why."""
    for state, word in WORDS.items():
        if not (sources := mixture.in_states(state)):
            continue
        text = f"{percent(token_share(sources))} of the tokens for {percent(prompt_share(sources))} of the prompts"
        text += f", {_outcomes(sources, measure)}" if state else ", too few rollouts to tell"
        names = ", ".join(_named(source, measure) for source in sources[:NAMED])
        rest = f", and {len(sources) - NAMED:,} more got {percent(token_share(sources[NAMED:]))}"
        yield f"{len(sources):,} {word}", f"{text}; {names}{rest if len(sources) > NAMED else ''}"


def summary_rows(report: RunReport) -> Iterator[tuple[str, str]]:
    mixture = next(iter(mixtures(report)), None)
    if mixture and any(source.state for source in mixture.sources):
        yield "mixture", overview(mixture)
        yield from ((f"  {label}", text) for label, text in by_state(mixture, measure_of(report)))


def heldout(row: CategoryReport, measure: Measure) -> tuple[float | None, float | None, float | None]:
    """Return the held-out score before training, the last one, and its standard error."""
    if measure == "reward":
        return row.get("reward_before"), row.get("reward"), row.get("reward_standard_error")
    return row.get("accuracy_before"), row["accuracy"], row["standard_error"]


def percent(part: float) -> str:
    return "under 1%" if 0 < part < 0.01 else f"{part:.0%}"


def _outcomes(sources: list[DataSource], measure: Measure) -> str:
    text = f"pass rate {_span([source.row['pass_rate'] for source in sources])}"
    if measure == "reward":
        text += f", mean reward {_span([source.row['training_reward'] for source in sources])}"
    return text


def _span(values: list[float | None]) -> str:
    known = [value for value in values if value is not None]
    low, high = share(min(known, default=None)), share(max(known, default=None))
    return low if low == high else f"{low} to {high}"


def _named(source: DataSource, measure: Measure) -> str:
    text = f"{_short(source.name)} got {percent(source.token_share)}"
    before, after, _ = heldout(source.row, measure)
    if after is None:
        return text
    start = "" if before is None else f"{share(before)} before, "
    return f"{text} (held-out {start}{share(after)} after)"


def _short(name: str) -> str:
    """A page would show what is between backticks as a command."""
    return (f"{name[:NAME_CHARACTERS]}…" if len(name) > NAME_CHARACTERS else name).replace("`", "'")
