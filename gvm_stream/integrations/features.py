"""Features of the rows of other trainers' data sets."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from numbers import Integral
from typing import Any

from gvm_stream.allocator import Features

SOURCE_COLUMNS = ("data_source", "ability", "source", "task", "dataset")
"""Columns that name the source of a row. Others are not taken unasked, because any of them may be the gold answer."""
NESTING_COLUMNS = ("extra_info", "metadata")
"""Columns with a dict, in which those may also be."""
MAX_SOURCE_CHARACTERS = 100


def row_features(rows: Iterable[Mapping[str, Any]], label_columns: Sequence[str] = ()) -> Features:
    """Return the features of rows with a `prompt`, which is a text or a list of chat messages. Their labels are the
    `label_columns`, or else the columns that name a source. Raise ValueError if a row lacks one of `label_columns`."""
    texts, labels = list[str](), list[dict[str, Any]]()
    for row in rows:
        texts.append(_prompt_text(row.get("prompt", "")))  # an environment may write the prompt
        if missing := [name for name in label_columns if name not in row]:
            raise ValueError(f"label_columns has {missing[0]!r}, expected a column of train_dataset: {[*row]}")
        labels.append({name: row[name] for name in label_columns} or dict(_sources(row)))
    names = dict.fromkeys(name for own in labels for name in own)
    return Features(tokens=texts, labels={name: [own.get(name) for own in labels] for name in names})


def _sources(row: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    nested = {f"{name}.": row[name] for name in NESTING_COLUMNS if isinstance(row.get(name), Mapping)}
    for prefix, columns in {"": row, **nested}.items():
        for name in SOURCE_COLUMNS:
            value = columns.get(name)
            if isinstance(value, Integral) or (isinstance(value, str) and 0 < len(value) <= MAX_SOURCE_CHARACTERS):
                yield prefix + name, value


def _prompt_text(prompt: str | Sequence[Mapping[str, Any]]) -> str:
    return prompt if isinstance(prompt, str) else "\n".join(_text(message.get("content")) for message in prompt)


def _text(content: str | Sequence[Mapping[str, Any]] | None) -> str:
    return content if isinstance(content, str) else " ".join(part.get("text") or "" for part in content or ())
