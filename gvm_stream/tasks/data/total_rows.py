"""Finds the rows of a table that sum up other rows, such as a last row that reads "Total".

Such a row has a cell that is nothing but a word for a total or an average, with numbers beside it. Ordinary rows have
these words too, as a category, an option or an answer. So a row counts only in two cases:

- It is at the end of the table, and no ordinary row has that word in that column.
- Its whole prompt is a word for a total, and the prompt before it is not a single word. It may then be anywhere.
"""

from __future__ import annotations

import math
import re
import unicodedata
from collections.abc import Iterator
from numbers import Number

from gvm_stream.tasks.data.columns import cell
from gvm_stream.tasks.data.json_files import Row, Rows

TOTALS = (
    r"(?:grand|sub|overall|running|sous|gran)?[ -]?total[se]?|total (?:général|general|geral|sum|count|rows)|totaux"
    r"|totales|totale (?:complessivo|generale)|(?:sub|eind)?totaal|totalt|i alt|yhteensä|razem|celkem|összesen"
    r"|(?:ins)?gesamt|gesamtergebnis|(?:gesamt|zwischen|end)summe|(?:genel |ara )?toplam|tổng cộng|σύνολο"
    r"|итого|всего|(?:общий )?итог|разом|[合总總総小][计計]|[합총소]계|المجموع|कुल"
)
STATISTICS = (
    r"sums?|summe|summa|somme|somma|suma|soma|som|сумма|jumlah|\u03c3|∑|overall|ergebnis|count|anzahl|median"
    r"|min(?:imum)?|max(?:imum)?|averages?|avg|mean|durchschnitt|mittelwert|moyenne|promedio|m[eé]dia|gemiddelde"
    r"|średnia|среднее|平均[值値]?|평균"
)
LABEL = re.compile(rf"[\s*=_-]*(?:(?P<total>{TOTALS})|(?P<other>{STATISTICS}))(?: ?\(\d+ ?\w*\)|: ?\d+)?[\s*=_.:-]*")
"""A whole cell in lower case, such as `total:`, `**sum**` or `total (40 rows)`."""
FIGURE = re.compile(r"\W*|n/a|#[\w/]+[!?]?|=\w+\(.*\)|[-+($€£¥ ]*\d[\d.,' ]*(?:e[-+]?\d+)?[%$€£¥)]?(?: [^\W\d]+)?")
"""Pattern of a cell beside a label: nothing, a dash, a spreadsheet's error or formula, or a number with its unit."""
MAX_CELL_CHARACTERS = 40
MAX_FOOTER_ROWS = 10


def with_total_labels(rows: Rows, prompt_column: str, answer_column: str) -> Iterator[tuple[int, Row, str]]:
    """Yield each row in order, with the cell that marks it as a total, or an empty string for an ordinary row.

    `prompt_column` is empty if no single column is the whole prompt.
    """
    ordinary: set[tuple[str, str]] = set()  # (column, word)
    footer: list[tuple[int, Row, str]] = []  # held back until it is known whether the table ends with them
    above: Row = {}
    for number, row in rows:
        labels = {name: found for name, value in row.items() if (found := _label(value))}
        if not (labels or footer):
            above = row
            yield number, row, ""
            continue
        words = {(name, found["total"] or found["other"]) for name, found in labels.items()}
        label = ""
        if labels and above:
            beside = [answer_column] if prompt_column in labels else row.keys() - labels.keys()
            if all(_is_figure(cell(row, name)) for name in beside):
                label = str(row[next(iter(labels))]).strip()
        in_prompt = label and prompt_column in labels and labels[prompt_column]["total"]
        if in_prompt and not footer and not str(above.get(prompt_column)).isalpha():
            yield number, row, label
            continue
        if len(footer) < MAX_FOOTER_ROWS and (ordinary.isdisjoint(words) if label else footer and _is_note(row, above)):
            footer.append((number, row, label))
        else:
            yield from ((held_number, held, "") for held_number, held, _ in footer)
            footer, above = [], row
            yield number, row, ""
        ordinary |= words
    yield from footer


def _label(value: object) -> re.Match[str] | None:
    return LABEL.fullmatch(text) if (text := _short_text(value)) else None


def _short_text(value: object) -> str:
    """Return a cell in lower case with plain spaces, or an empty string unless it is a short text."""
    if not isinstance(value, str) or len(value := value.strip()) > MAX_CELL_CHARACTERS:
        return ""
    return unicodedata.normalize("NFKC", value).lower()


def _is_blank(value: object) -> bool:
    if isinstance(value, float):
        return math.isnan(value)  # an empty cell of a data frame
    return not value.strip() if isinstance(value, str) else value is None


def _is_figure(value: object) -> bool:
    if text := _short_text(value):
        return bool(FIGURE.fullmatch(text))
    return _is_blank(value) or isinstance(value, Number)


def _is_note(row: Row, above: Row) -> bool:
    """Return whether a row is blank, or has one cell where the ordinary row `above` has more, as a footnote does."""
    filled, usual = (sum(not _is_blank(value) for value in one.values()) for one in (row, above))
    return filled < min(2, usual)
