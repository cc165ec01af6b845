"""Rows for an agent (`data.whole_rows`). It writes its own prompts, so any column may be part of the task."""

from __future__ import annotations

import json

from gvm_stream.config import DataSection
from gvm_stream.tasks.data.row_check import Problem, before_answer, read_question
from gvm_stream.tasks.data.rows.verbatim import verbatim_chat
from gvm_stream.tasks.data.sources import RawRow
from gvm_stream.verify.reward.columns import ROW, encode_columns

SHOWN = 400
"""Number of characters of a row without a prompt that stand for it in reports."""


def has_prompt(row: RawRow, data: DataSection) -> bool:
    read = read_question(row, data)
    return bool(verbatim_chat(row, data) or (not isinstance(read, Problem) and before_answer(read[0])))


def as_prompt(row: RawRow, data: DataSection) -> str:
    """Return the text that stands for a row without a prompt."""
    return encode_columns({name: value for name, value in row.columns.items() if name != data.answer_column})[:SHOWN]


def with_row(columns: str, row: RawRow) -> str:
    """Return `Prompt.columns` with the whole row."""
    return encode_columns(json.loads(columns or "{}") | {ROW: dict(row.columns)})
