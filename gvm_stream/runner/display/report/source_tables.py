"""The report's tables of sources: what each got, why, and how it did on held-out prompts."""

from __future__ import annotations

from typing import NamedTuple

from gvm_stream.runner.display.report.census import score
from gvm_stream.runner.display.sources import WORDS, DataSource, Mixture, heldout, mixtures
from gvm_stream.runner.display.terminal import share
from gvm_stream.stream.report.heldout_scores import Measure, measure_of
from gvm_stream.stream.report.schema import RunReport

OPEN_ROWS = 20
"""Number of sources that are shown before the others are folded away."""


class SourceRow(NamedTuple):
    name: str
    state: str
    bars: tuple[float, float]
    """Shares of the prompts and of the tokens, relative to the largest share in the table."""
    cells: list[str]


class SourceTable(NamedTuple):
    title: str
    header: list[str]
    rows: list[SourceRow]
    folded: list[SourceRow]


def source_tables(report: RunReport) -> list[SourceTable]:
    return [_table(mixture, measure_of(report)) for mixture in mixtures(report)]


def _table(mixture: Mixture, measure: Measure) -> SourceTable:
    largest = max(max(source.prompt_share, source.token_share) for source in mixture.sources)
    figures = [_figures(source, measure) for source in mixture.sources]
    header = [name for name in figures[0] if any(row[name] != share(None) for row in figures)]
    rows = [
        SourceRow(
            source.name,
            WORDS[source.state],
            (source.prompt_share / largest, source.token_share / largest),
            [row[name] for name in header],
        )
        for source, row in zip(mixture.sources, figures, strict=True)
    ]
    return SourceTable(mixture.title, header, rows[:OPEN_ROWS], rows[OPEN_ROWS:])


def _figures(source: DataSource, measure: Measure) -> dict[str, str]:
    before, after, error = heldout(source.row, measure)
    return {
        "prompts": f"{100 * source.prompt_share:.1f} %",
        "tokens": f"{100 * source.token_share:.1f} %",
        "rollouts": f"{source.row['rollouts']:,}",
        "pass rate": share(source.row["pass_rate"]),
        "mean reward": share(source.row["training_reward"] if measure == "reward" else None),
        f"held-out {measure} before": share(before),
        f"last held-out {measure}": score(after, error),
    }
