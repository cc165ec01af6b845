"""Makes the prompt of a row of several columns. A template is no program: it names columns, and nothing in their
values is looked at."""

from __future__ import annotations

from collections.abc import Mapping

from gvm_stream.config import DataSection
from gvm_stream.config.data import PLACEHOLDER
from gvm_stream.tasks.data.columns import as_text, cell
from gvm_stream.tasks.data.json_files import Row
from gvm_stream.tasks.data.multiple_choice import Choices


def template_columns(data: DataSection) -> list[str]:
    """Return the columns that the template names, without its place for the options."""
    return [name for name in data.placeholders if name not in _option_places(data)]


def _option_places(data: DataSection) -> tuple[str, ...]:
    columns = data.option_columns
    return ("choices", *(columns if len(columns) == 1 else ())) if columns else ()


def fill_template(data: DataSection, row: Row, choices: Choices | None) -> str:
    """Return the prompt, or an empty string if all its columns are empty."""
    values = {name: as_text(cell(row, name)) for name in template_columns(data)}
    if values and not any(value.strip() for value in values.values()):
        return ""
    values |= dict.fromkeys(_option_places(data), choices.shown() if choices else "")
    return PLACEHOLDER.sub(lambda found: values[found[1]], _without_empty_lines(data.prompt_template, values))


def shows_options(data: DataSection) -> bool:
    """Return whether the template has a place for the options, or one for each of them."""
    named = set(data.placeholders)
    return not named.isdisjoint(_option_places(data)) or named.issuperset(data.option_columns)


def _without_empty_lines(template: str, values: Mapping[str, str]) -> str:
    """Return the template without the paragraphs and lines that are nothing but an empty column."""

    def filled(part: str) -> bool:
        alone = PLACEHOLDER.fullmatch(part)
        return not alone or bool(values[alone[1]].strip())

    paragraphs = filter(filled, template.split("\n\n"))
    return "\n\n".join("\n".join(filter(filled, paragraph.split("\n"))) for paragraph in paragraphs)
