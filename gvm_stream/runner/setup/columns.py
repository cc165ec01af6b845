"""Decides which columns make the prompt, the options and the gold answer, and says which ones are not used."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import takewhile
from string import ascii_lowercase

import msgspec

from gvm_stream.config import DataSection
from gvm_stream.config.allocator_settings import allocator_settings
from gvm_stream.config.data import CHOICES, ChoiceAnswer
from gvm_stream.config.verifier import used_kinds
from gvm_stream.config.wording import Detail
from gvm_stream.errors import ConfigError, DataError
from gvm_stream.runner.setup.draft import Draft
from gvm_stream.runner.setup.image_columns import decide_images
from gvm_stream.runner.setup.verifier_choice import are_tests, verifier_given
from gvm_stream.tasks.data.code_rows import HELPER_COLUMNS, LIVE_COLUMNS, TEST_COLUMNS
from gvm_stream.tasks.data.columns import as_text, cell, listed, other_spellings
from gvm_stream.tasks.data.json_files import Row
from gvm_stream.tasks.data.multiple_choice import MEANINGS, answers_read, read_choices
from gvm_stream.tasks.data.prompts import Prompt
from gvm_stream.tasks.data.row_sample import RowSample
from gvm_stream.tasks.data.sources import read_rows
from gvm_stream.tasks.images.layout import image_columns, image_parts
from gvm_stream.verify.reward_function import needs_gold

ROWS = 1000
"""Size of the random sample of rows from which columns and verifier are chosen."""
CONVERSATIONS = ("messages", "conversations", "conversation")
"""Usual names of a column with whole conversations, which need no column with the answer."""
PROMPTS = (
    *("prompt", "question", "question_content", "problem", "instruction", "query", "input", "text", *CONVERSATIONS),
    *("question_stem", "ctx", "sentence", "goal"),
)
ANSWERS = (
    *("answer", "final_answer", "gold_answer", "expected_answer", "ground_truth", "reward_model.ground_truth"),
    *("gold", "expected", "target", "result", "label", "solution", "output", "completion", "response"),
    *("answerkey", "answer_key", "correct_answer", "correct", "answer_index", "answer_idx", "answers.text", "answers"),
)
"""Usual names of the prompt and answer columns, the likeliest first."""
CONTEXTS = ("context", "passage", "article", "paragraph", "story", "body", "premise")
"""Usual names of a column that is read before the question."""
OPTION_LISTS = (*CHOICES, "endings", "answer_choices")
OPTION_NAMES = ("", "option_", "option", "choice_", "choice", "answer_", "answer", "ending", "sol", "op")
"""Prefixes of the letter or number in the names of columns with one option each."""
NO_LETTERS = frozenset({"numeric", "gsm8k", "code"})
"""Verifiers for which no letter is a gold answer."""


def any_rows(data: DataSection, alone: Collection[str] = ()) -> Iterator[Row]:
    """Yield the training rows, whatever columns they have."""
    anything = msgspec.structs.replace(
        data, prompt_column="", prompt_template="", answer_column="", choice_columns=(), verifier_column=""
    )
    return (row.columns for row in read_rows(anything, "train", alone=alone))


def find_column(columns: Iterable[str], usual: Iterable[str]) -> str:
    """Return the column that has the first of the `usual` names, in any spelling, or an empty string."""
    by_name = {column.lower().replace(" ", "_"): column for column in columns}
    return next((by_name[name] for name in usual if name in by_name), "")


def decide_columns(draft: Draft, data: str) -> list[Row]:
    """Decide which columns have prompt and answer, by their names, or because there are no others. Return the sample
    of rows that was looked at."""
    verifier, section = draft.config().verifier, draft.config().data
    alone = () if needs_gold(verifier, "") else (section.prompt_column.lower(), *section.placeholders, *PROMPTS)
    rows = RowSample[Row](ROWS, lambda row: row, _kinds).of(any_rows(section, alone))
    columns = _filled_columns(rows)
    if not columns:
        raise DataError(f"{draft.wording.data(data)} has no rows")
    images = decide_images(
        draft, rows, {*PROMPTS, *ANSWERS, section.prompt_column.lower(), section.answer_column.lower()}
    )
    columns = [column for column in columns if not _is_within(column, images)]
    tests = []
    if not verifier_given(draft) or "code" in used_kinds(verifier):
        tests = [name for name in (*TEST_COLUMNS, *ANSWERS) if are_tests([cell(row, name) for row in rows])][:1]
    for whole in tests:
        columns = [whole, *(column for column in columns if whole not in (column, column.rpartition(".")[0]))]
    options = list(section.option_columns)
    settled = "data.choice_columns" in draft or options or (section.whole_rows and not needs_gold(verifier, ""))
    if not settled and NO_LETTERS.isdisjoint(used_kinds(verifier)):
        options = _option_columns(rows, without=(section.prompt_column, section.answer_column))
    free = [column for column in columns if not _is_within(column, (*options, *section.placeholders))]
    wanted = {"data.prompt_column": PROMPTS, "data.answer_column": (*tests, *ANSWERS)}
    if section.prompt_template:
        del wanted["data.prompt_column"]
    found: dict[str, str] = {}
    for key, usual in wanted.items():
        column = find_column((column for column in free if column not in found.values()), usual)
        given = getattr(section, key.removeprefix("data."))
        found[key] = other_spellings([given], columns).get(given, given) if key in draft else column
    optional = not needs_gold(verifier, "", dict.fromkeys(name for row in rows for name in row) | dict(rows[0]))
    if optional and not found["data.answer_column"]:
        del found["data.answer_column"]
    if section.whole_rows and found.get("data.prompt_column") == "":
        del found["data.prompt_column"]
    missing = [key for key, column in found.items() if not column]
    context = find_column(free, CONTEXTS) if found.get("data.prompt_column") else ""
    left = [column for column in free if column not in (*found.values(), context)]
    if missing == ["data.answer_column"] and found.get("data.prompt_column", "").lower() in CONVERSATIONS:
        del found["data.answer_column"]  # the assistant's last message is the answer
    elif len(left) == len(missing):
        found |= dict(zip(missing, left, strict=True))
    elif missing == ["data.prompt_column"] and images and not left:
        raise ConfigError(
            f"{draft.wording.data(data)} has images and no prompts; ask a question with "
            f"{draft.wording.setting('data.prompt_template', 'TEXT')}"
        )
    elif missing:
        raise ConfigError(
            f"{draft.wording.data(data)}: name the right column with "
            f"{draft.wording.setting(missing[0], 'NAME')}: its columns are {listed(columns)}"
        )
    _decide_choices(draft, rows, options, found.get("data.answer_column", ""))
    if question := found.get("data.prompt_column"):
        others = [column for column in free if column not in found.values()]
        if "data.prompt_column" not in draft and _decide_template(draft, rows, question, others):
            del found["data.prompt_column"]
    for key, column in found.items():
        draft.decide(key, column, f"of {listed(columns)}")
    return rows


def _kinds(row: Row) -> list[object]:
    """Return what the sample must not miss: each column, each with a list that is not empty, and image parts."""
    lists = [(name, bool(image_parts(value))) for name, value in row.items() if isinstance(value, list) and value]
    return [*_filled_columns([row]), *lists]


def _decide_template(draft: Draft, rows: Sequence[Row], question: str, others: Sequence[str]) -> bool:
    """Decide on a template if the column `question` is not the whole prompt, and return whether it is not."""

    def adds(column: str) -> bool:
        pairs = [(cell(row, column), cell(row, question)) for row in rows]
        if not column or not all(isinstance(asked, str | None) for _, asked in pairs):
            return False
        filled = [(as_text(text).strip(), str(asked)) for text, asked in pairs if as_text(text).strip()]
        return 2 * sum(text not in asked for text, asked in filled) > len(filled)

    before = find_column(others, CONTEXTS)
    after = find_column(others, ["input"]) if question.lower() in ("instruction", "question", "query") else ""
    parts = [column for column in (before, question, after) if column == question or adds(column)]
    template = "\n\n".join(f"{{{{{column}}}}}" for column in parts)
    data = draft.config().data
    if data.choice_columns and data.format == "raw" and all(isinstance(cell(row, question), str) for row in rows):
        draft.decide("data.prompt_template", template + "\n\n{{choices}}\nAnswer:", "the model continues with a letter")
    elif len(parts) > 1:
        draft.decide("data.prompt_template", template, "a problem stands in several columns")
    return bool(draft.given("data.prompt_template"))


def _option_columns(rows: Sequence[Row], without: Collection[str]) -> list[str]:
    """Return the columns that are called like those with options, and that hold some in most rows."""
    names = [name for name in dict.fromkeys(name for row in rows for name in row) if name not in without]
    candidates = [[find_column(names, [name])] for name in OPTION_LISTS]
    for start in OPTION_NAMES:
        for marks in (ascii_lowercase, "0123456789", "123456789") if start else (ascii_lowercase,):
            candidates.append(list(takewhile(bool, (find_column(names, [start + mark]) for mark in marks))))
    return next((some for some in candidates if some and all(some) and _hold_options(rows, some)), [])


def _hold_options(rows: Sequence[Row], columns: Sequence[str]) -> bool:
    unreadable = 0
    for row in rows:
        try:
            read_choices(row, columns)
        except ValueError:
            unreadable += 1
    return 2 * unreadable < len(rows)


def _decide_choices(draft: Draft, rows: Sequence[Row], options: Sequence[str], answer: str) -> None:
    """Decide whether the columns `options` hold options, and how the gold answers name one of them."""
    if not options:
        return
    shares = answers_read(rows, options, answer) if answer else {}
    best: ChoiceAnswer = max(shares, key=shares.__getitem__) if shares else "from_0"
    given = bool(draft.config().data.option_columns)
    if not given and re.fullmatch("[a-z]", options[0], re.IGNORECASE) and shares.get(best, 0) < 0.9:
        return  # columns `a` and `b` may be the operands of a sum
    if not given and shares.get(best, 1) < 0.5:
        raise ConfigError(
            f"{draft.wording.data(draft.config().data.train)}: the answers in {answer} name none of the options in "
            f"{listed(options)}; name another column with "
            f"{draft.wording.setting('data.answer_column', 'NAME')}, or leave the options out with "
            f"{draft.wording.setting('data.choice_columns', [])}"
        )
    draft.decide("data.choice_columns", list(options), "the prompt shows these options with letters")
    if best != "from_0" or shares.get("from_0", 0) > shares.get("from_1", 0):
        draft.decide("data.choice_answer", best, f"the answers {MEANINGS[best]}; they become letters")


def note_unused_columns(
    draft: Draft, rows: Sequence[Row], prompts: Sequence[Prompt], categories: Sequence[str]
) -> None:
    config = draft.config()
    data = config.data
    used = {*(data.placeholders or [data.prompt_column]), data.answer_column, *data.option_columns, *data.label_columns}
    used |= {data.solution_column, data.verifier_column, data.vector_column, data.pass_rate_column}
    used |= {name for row in rows if data.images for name in image_columns(row, data)}
    used |= {name for prompt in prompts[:10] for name in json.loads(prompt.columns or "{}")}
    used |= {name for row in rows if data.whole_rows for name in row}
    if "code" in used_kinds(config.verifier):
        used |= {*HELPER_COLUMNS, *((*LIVE_COLUMNS, "metadata") if data.answer_column in LIVE_COLUMNS else ())}
    if categories and allocator_settings(config.allocation, max_tokens=None, steps=config.run.steps).learns:
        used |= {*categories}
        draft.notes.append(
            Detail(
                f"Columns from which the allocator learns which prompts are hard: {listed(categories)}. "
                "data.label_columns names others."
            )
        )
    if unused := [column for column in _filled_columns(rows) if not _is_within(column, used)]:
        advice = "data.prompt_template can show those that do not give the answer away"
        draft.notes.append(f"Columns that are not used: {listed(unused)}. {advice}.")


def _is_within(column: str, columns: Iterable[str]) -> bool:
    """Return whether a column is one of `columns`, or a member of one, or has one of them as a member."""
    own, others = f"{column.lower()}.", (f"{other.lower()}." for other in columns if other)
    return any(own.startswith(other) or other.startswith(own) for other in others)


def _filled_columns(rows: Sequence[Row]) -> list[str]:
    """Return the names of the columns that are not empty, and `column.member` for objects in them."""
    columns: dict[str, None] = {}
    for row in rows:
        for name, value in row.items():
            members = [f"{name}.{member}" for member in value] if isinstance(value, Mapping) else [name]
            columns |= dict.fromkeys(members if value not in (None, "") else [])
    return list(columns)
