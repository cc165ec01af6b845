"""Finds out what a data set is: its format, its splits, its columns, and the form of its answers."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import msgspec

from gvm_stream.commands.init.code import are_tests
from gvm_stream.commands.init.draft import Draft
from gvm_stream.config import DataSection, VerifierSection
from gvm_stream.config.verifier import used_kinds
from gvm_stream.data.code_rows import TEST_COLUMNS
from gvm_stream.data.files import Row
from gvm_stream.data.sources import FILES, cell, read_rows
from gvm_stream.errors import ConfigError, DataError
from gvm_stream.verify.golds import gold_problem
from gvm_stream.verify.reward_function import needs_gold

ROWS = 1000
"""Number of rows that are looked at."""
CONVERSATIONS = ("messages", "conversations", "conversation")
"""Usual names of a column with whole conversations, which need no column with the answer."""
PROMPTS = ("prompt", "question", "question_content", "problem", "instruction", "query", "input", "text", *CONVERSATIONS)
ANSWERS = (
    *("answer", "final_answer", "gold_answer", "expected_answer", "ground_truth", "reward_model.ground_truth"),
    *("gold", "expected", "target", "result", "label", "solution", "output", "completion", "response"),
)
"""Usual names of the two columns, the likeliest first."""


class AnswerForm(NamedTuple):
    """What the answers of a data set are, and what follows from it."""

    reason: str
    kind: str
    pattern: str
    """Regular expression for such an answer."""
    share: float = 0.95
    """Smallest share of answers that must match."""
    instruction: str = "Please reason step by step, and put your final answer within \\boxed{}."
    """What tells a chat model to answer so that the verifier finds the answer."""
    max_tokens: int = 512
    """Room for a response. 0: twice the longest gold answer."""


FORMS = (
    AnswerForm("the answers are solutions that end with #### and a number", "gsm8k", r"####"),
    AnswerForm("the answers are whole numbers; the last number of a response counts", "gsm8k", r"\A[-+]?[\d,]+\Z"),
    AnswerForm("the answers are option letters", "choice", ""),
    AnswerForm("the answers are JSON", "json", r"\A[{\[]", instruction="", max_tokens=0),
    AnswerForm("the answers are mathematics", "math", r"\\boxed|\A(?=.*[\\\d]).{1,200}\Z", share=0.5, max_tokens=2048),
    AnswerForm("the answers are short texts", "exact", r"\A.{1,200}\Z", max_tokens=0),
)
"""The first one that fits is taken."""
CODE = AnswerForm(
    "the answers are tests of programs",
    "code",
    "",
    instruction="Write the complete solution in Python, in one ```python code block.",
    max_tokens=1024,
)
FEW = 10
"""Largest number of different texts that a model is told to choose from."""


def decide_source(draft: Draft, data: str) -> None:
    """Decide on the format and the splits of a file or dataset."""
    path = Path(data)
    ending = Path(data.removesuffix(".gz")).suffix[1:].lower()
    if path.is_file():
        if ending in FILES:
            draft.decide("data.source", ending, "by the ending of the file's name")
        elif "data.source" not in draft:
            raise ConfigError(f"--data {data}: say what format it has with --data.source={' or '.join(FILES)}")
    elif not path.is_dir() and (ending in FILES or path.is_absolute()):
        raise DataError(f"--data {data}: there is no such file")
    else:
        draft.decide("data.source", "hub", "a Hugging Face dataset")
    draft.decide("data.train", data, "the prompts to train on")
    if draft.config().data.source == "hub":
        _decide_splits(draft, data)


def _decide_splits(draft: Draft, data: str) -> None:
    if (Path(data) / "state.json").is_file():
        return  # a single split
    saved = Path(data) / "dataset_dict.json"
    splits = json.loads(saved.read_text())["splits"] if saved.is_file() else _hub_splits(draft, data)
    if "train" not in splits and len(splits) > 1 and "data.train_split" not in draft:
        raise ConfigError(f"--data {data}: say what to train on with --data.train_split={' or '.join(splits)}")
    draft.decide("data.train_split", "train" if "train" in splits else splits[0], f"of {', '.join(splits)}")
    heldout = next((name for name in ("test", "validation") if name in splits), None)
    if heldout and heldout != draft.config().data.train_split:
        draft.decide("data.heldout", data, "accuracy is measured on prompts that are never trained on")
        draft.decide("data.heldout_split", heldout, f"of {', '.join(splits)}")


def _hub_splits(draft: Draft, data: str) -> list[str]:
    from datasets import get_dataset_config_names, get_dataset_default_config_name, get_dataset_split_names

    revision = draft.config().data.revision or None
    try:
        if not draft.config().data.name:
            names = get_dataset_config_names(data, revision=revision)
            default = get_dataset_default_config_name(data, revision=revision)
            if default is None:
                raise ConfigError(f"--data {data}: say which part of it to use with --data.name={' or '.join(names)}")
            if len(names) > 1:
                draft.decide("data.name", default, f"of {', '.join(names)}")
        return list(get_dataset_split_names(data, draft.config().data.name or None, revision=revision))
    except (OSError, ValueError, RuntimeError) as error:
        raise DataError(f"--data {data}: no file, and no Hugging Face dataset can be read: {error}") from error


def decide_columns(draft: Draft, data: str) -> None:
    """Decide which columns have prompt and answer, by their names, or because there are no others."""
    verifier = draft.config().verifier
    rows = _rows(draft.config().data, one_column=not needs_gold(verifier, ""))
    columns = _columns(rows)
    if not columns:
        raise DataError(f"--data {data} has no rows")
    tests = []
    if not verifier_given(draft) or "code" in used_kinds(verifier):
        tests = [name for name in (*TEST_COLUMNS, *ANSWERS) if are_tests([cell(row, name) for row in rows])][:1]
    for whole in tests:
        columns = [whole, *(column for column in columns if whole not in (column, column.rpartition(".")[0]))]
    optional = not needs_gold(verifier, "", dict.fromkeys(name for row in rows for name in row) | dict(rows[0]))
    found: dict[str, str] = {}
    for key, usual in (("data.prompt_column", PROMPTS), ("data.answer_column", (*tests, *ANSWERS))):
        by_name = {column.lower().replace(" ", "_"): column for column in columns if column not in found.values()}
        column = next((by_name[name] for name in usual if name in by_name), "")
        found[key] = getattr(draft.config().data, key.removeprefix("data.")) if key in draft else column
    if optional and not found["data.answer_column"]:
        del found["data.answer_column"]
    missing = [key for key, column in found.items() if not column]
    left = [column for column in columns if column not in found.values()]
    if missing == ["data.answer_column"] and found["data.prompt_column"] in CONVERSATIONS:
        del found["data.answer_column"]  # the assistant's last message is the answer
    elif len(left) == len(missing):
        found |= dict(zip(missing, left, strict=True))
    elif missing:
        raise ConfigError(
            f"--data {data}: name the right column with --{missing[0]}=NAME: its columns are {', '.join(columns)}"
        )
    for key, column in found.items():
        draft.decide(key, column, f"of {', '.join(columns)}")


def verifier_given(draft: Draft) -> bool:
    verifier = draft.config().verifier
    return "verifier.kind" in draft or bool(verifier.weights or verifier.functions)


def _rows(data: DataSection, *, one_column: bool) -> list[Row]:
    anything = msgspec.structs.replace(data, prompt_column="", answer_column="", verifier_column="")
    alone = (data.prompt_column.lower(), *PROMPTS) if one_column else ()
    return [row.columns for row in islice(read_rows(anything, "train", alone=alone), ROWS)]


def _columns(rows: Sequence[Row]) -> list[str]:
    """Return the names of the columns that are not empty, and `column.member` for objects in them."""
    columns: dict[str, None] = {}
    for row in rows:
        for name, value in row.items():
            members = [f"{name}.{member}" for member in value] if isinstance(value, Mapping) else [name]
            columns |= dict.fromkeys(members if value not in (None, "") else [])
    return list(columns)


def form_of(answers: Sequence[str], data: str) -> AnswerForm:
    """Return what the answers are. Raise ConfigError if no verifier can compare them with a response."""
    for form in FORMS:
        settings = VerifierSection(kind=form.kind)
        matching = sum(bool(re.search(form.pattern, answer, re.DOTALL)) for answer in answers)
        readable = sum(not gold_problem(settings, "", answer) for answer in answers)
        if matching >= form.share * len(answers) and readable >= 0.95 * len(answers):
            return form if form.kind != "exact" else form._replace(instruction=_only(answers))
    raise ConfigError(
        f"--data {data}: the answers are long texts, which no response repeats; say with --verifier.kind=NAME how to "
        "judge a response (docs/verify.md)"
    )


def _only(answers: Sequence[str]) -> str:
    different = sorted(set(answers))
    if len(different) <= min(FEW, len(answers) // 2):
        return f"Answer with nothing but one of these: {', '.join(different)}"
    return "Answer with nothing but the answer itself."
