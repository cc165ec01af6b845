"""Reads the options of a multiple-choice question, and finds the letter of the right one."""

from __future__ import annotations

import ast
import json
import re
import warnings
from collections.abc import Mapping, Sequence
from string import ascii_uppercase as LETTERS
from typing import NamedTuple, get_args

from gvm_stream.config.data import ChoiceAnswer
from gvm_stream.tasks.data.columns import as_text, cell
from gvm_stream.tasks.data.json_files import Row
from gvm_stream.tasks.data.limits import max_prompt_characters
from gvm_stream.verify.choice import read_choice_gold
from gvm_stream.verify.text_match import UnreadableGold

MEANINGS: Mapping[ChoiceAnswer, str] = {
    "from_0": "count the options from 0",
    "from_1": "count the options from 1",
    "text": "are the texts of options",
}


class Choices(NamedTuple):
    texts: Sequence[str]
    labels: Sequence[str] = ()
    """The row's own labels of the options, if it has any."""

    def shown(self) -> str:
        return "\n".join(f"{letter}. {text}" for letter, text in zip(LETTERS, self.texts, strict=False))

    def stand_in(self, prompt: str) -> bool:
        """Return whether a prompt shows the options already, each after its letter."""
        return all(
            text in prompt and re.search(rf"\b{letter}[.:)\]]\s*{re.escape(text)}", prompt)
            for letter, text in zip(LETTERS, self.texts, strict=False)
        )

    def letter(self, answer: object, meaning: ChoiceAnswer) -> str:
        """Return the letter of the option that a gold answer names. Raise ValueError if it names none."""
        text = as_text(answer).strip()
        same = [index for index, option in enumerate(self.texts) if option == text]
        if meaning == "text":
            found = same
        elif text in self.labels:
            found = [self.labels.index(text)]
        elif number := re.fullmatch(r"(-?\d{1,9})(?:\.0)?", text):
            found = [int(number[1]) - (meaning == "from_1")]
        elif same and not (len(text) == 1 and text in LETTERS[: len(self.texts)]):
            found = same
        else:
            try:
                found = [LETTERS.find(read_choice_gold(text[-1000:]))]
            except UnreadableGold:
                found = []
        if len(found) != 1 or not 0 <= found[0] < len(self.texts):
            raise ValueError(
                f'{text[:60]!r} names none of the {len(self.texts)} options with data.choice_answer = "{meaning}"'
            )
        return LETTERS[found[0]]


def read_choices(row: Row, columns: Sequence[str]) -> Choices:
    """Return the options in several columns, or those in one: a list, ARC's lists `text` and `label`, a list of objects
    with these members, or an object with the labels as names. Raise ValueError for anything else."""
    found = _decoded(cell(row, columns[0])) if len(columns) == 1 else [cell(row, column) for column in columns]
    labels: object = []
    if isinstance(found, Mapping) and "text" in found:
        found, labels = found["text"], found.get("label") or []
    elif isinstance(found, Mapping):
        found, labels = list(found.values()), list(found)
    elif isinstance(found, list) and all(isinstance(one, Mapping) and "text" in one for one in found):
        found, labels = [one["text"] for one in found], [one["label"] for one in found if "label" in one]
    where = " and ".join(columns)
    if not (isinstance(found, list) and isinstance(labels, list)):
        raise ValueError(f"{where} is {as_text(found)[:60]!r}, expected a list of options")
    texts = [as_text(one).strip() for one in found]
    while texts and not texts[-1]:  # tables have as many columns as the longest question needs
        texts.pop()
    if not 2 <= len(texts) <= len(LETTERS) or not all(texts):
        raise ValueError(
            f"{sum(map(bool, texts))} of {len(found)} options in {where} are filled, expected 2 to 26 in a row"
        )
    bare = [re.sub(rf"\A\(?{letter}[.:)]\s*", "", text) for letter, text in zip(LETTERS, texts, strict=False)]
    lettered = all(one and one != text for one, text in zip(bare, texts, strict=True))
    return Choices(bare if lettered else texts, [as_text(label).strip() for label in labels])


def _decoded(value: object) -> object:
    """Return the list that a cell of a table holds as text, in the notation of JSON or of Python."""
    if not isinstance(value, str) or len(value) > max_prompt_characters(0):
        return value
    for decode in (json.loads, ast.literal_eval):
        try:
            with warnings.catch_warnings(action="ignore"):
                return decode(value.strip())
        except (ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
            continue
    return value


def answers_read(rows: Sequence[Row], columns: Sequence[str], answer_column: str) -> dict[ChoiceAnswer, float]:
    """Return for each value of `data.choice_answer` the share of the gold answers that name an option. Rows without
    options or without an answer do not count."""
    read: dict[ChoiceAnswer, int] = dict.fromkeys(get_args(ChoiceAnswer), 0)
    total = 0
    for row in rows:
        answer = cell(row, answer_column)
        try:
            choices = read_choices(row, columns)
        except ValueError:
            continue
        for one in answer if isinstance(answer, list) else [answer] if as_text(answer).strip() else []:
            total += 1
            for meaning in read:
                try:
                    choices.letter(one, meaning)
                except ValueError:
                    continue
                read[meaning] += 1
    return {meaning: count / max(total, 1) for meaning, count in read.items()}
