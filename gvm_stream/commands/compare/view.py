"""A comparison in the terminal."""

from __future__ import annotations

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from gvm_stream.commands.compare import tables
from gvm_stream.commands.compare.conclusions import conclusions
from gvm_stream.commands.compare.result import RunComparison
from gvm_stream.runner.display.terminal import PlainConsole

WIDTH, NAME_WIDTH = 120, 36


def show(comparison: RunComparison) -> None:
    console = PlainConsole()
    console.width = min(console.width, WIDTH) if console.is_terminal else WIDTH
    console.print(picture(comparison))


def picture(comparison: RunComparison) -> RenderableType:
    """Return the sentences and tables. What is too long for its column continues in the next line."""
    parts: list[RenderableType] = [f"Arm {label}" for label in tables.labels(comparison)]
    parts += [f"{one.question} {one.answer}. {one.text}" for one in conclusions(comparison)]
    parts += [*comparison.notes, ""]
    for table in *tables.results(comparison), tables.curve(comparison, "tokens"), tables.curve(comparison, "seconds"):
        parts += _drawn(table, figures=True)
    if comparison.differing_keys:
        parts += _drawn(tables.keys(comparison), figures=False)
    return Group(*parts, Text(tables.legend(comparison), "dim"))


def _drawn(content: tables.TextTable, *, figures: bool) -> list[RenderableType]:
    table = Table(box=None, padding=(0, 2, 0, 0), pad_edge=False, header_style="dim")
    for i, name in enumerate(content.header):
        table.add_column(
            name, justify="right" if figures and i else "left", overflow="fold", max_width=None if i else NAME_WIDTH
        )
    for row in content.rows:
        table.add_row(*row)
    return [Text(content.title, "bold"), table, ""]
