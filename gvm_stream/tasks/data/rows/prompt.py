"""Makes prompts of rows."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter
from typing import NamedTuple

from gvm_stream.config import DataSection, VerifierSection
from gvm_stream.config.verifier import MODEL_KINDS
from gvm_stream.tasks.data.chat_template import PromptEncoder
from gvm_stream.tasks.data.code_rows import LIVE_COLUMNS, read_code_row
from gvm_stream.tasks.data.columns import cell
from gvm_stream.tasks.data.features import with_features
from gvm_stream.tasks.data.limits import MAX_TEXT_CHARACTERS, first_rows
from gvm_stream.tasks.data.messages import content_of, other_fields, with_content
from gvm_stream.tasks.data.prompts import Prompt, label
from gvm_stream.tasks.data.row_check import (
    Gold,
    Message,
    Problem,
    before_answer,
    length_problem,
    question_position,
    read_gold,
    read_question,
    row_kinds,
    shown_text,
)
from gvm_stream.tasks.data.rows.verbatim import marked_columns, optional_gold, read_verbatim, verbatim_chat
from gvm_stream.tasks.data.rows.whole import as_prompt, has_prompt, with_row
from gvm_stream.tasks.data.sources import RawRow, Split
from gvm_stream.tasks.images.marks import readable
from gvm_stream.tasks.images.rows import by_reference, for_functions, read_with_images
from gvm_stream.tasks.images.store import ImageStore
from gvm_stream.verify.parts.conversation import with_additions
from gvm_stream.verify.reward_function import row_context, with_prompt

BATCH_ROWS = 256
BATCH_CHARACTERS = 1 << 18
"""Size of rows that ends a batch early, since a tokenizer takes hundreds of bytes for each character."""


class _ReadRow(NamedTuple):
    """A usable row before its prompt is encoded."""

    row: RawRow
    given: object
    """The cell of the prompt."""
    messages: Sequence[Message]
    chat: list[Message]
    """The messages that the chat template gets unchanged, if any."""
    gold: Gold
    kinds: tuple[str, ...]
    answered: bool
    made_up: bool
    """Whether the row has no prompt, and `messages` only stand for it."""
    tests_left_out: int


def read_prompts(
    data: DataSection,
    verifier: VerifierSection,
    encoder: PromptEncoder | None,
    split: Split,
    rows: Iterable[RawRow],
    name: str = "",
    store: ImageStore | None = None,
) -> Iterator[tuple[RawRow, Prompt | Problem]]:
    """Yield each row with what `read_prompt` returns for it. The prompts are encoded in batches."""
    rows = iter(rows)
    while batch := first_rows(rows, 1 if data.images else BATCH_ROWS, attrgetter("columns"), BATCH_CHARACTERS):
        found = [_read_row(data, verifier, split, row, store) for row in batch]
        usable = [one.chat or one.messages for one in found if isinstance(one, _ReadRow)]
        ids = iter(encoder.encode_ordinary(usable) if encoder else ())
        for row, one in zip(batch, found, strict=True):
            if isinstance(one, Problem):
                yield row, one
            else:
                yield row, _prompt_of(one, next(ids, None), data, verifier, encoder, split, name, store)


def read_prompt(
    data: DataSection,
    verifier: VerifierSection,
    encoder: PromptEncoder | None,
    split: Split,
    row: RawRow,
    name: str = "",
    store: ImageStore | None = None,
) -> Prompt | Problem:
    """Return the prompt of a row, or the problem that makes the row unusable. Without an encoder, it has no tokens.
    `name` is that of the set of prompts if there are several. Raise DataError for a bad feature."""
    return next(read_prompts(data, verifier, encoder, split, [row], name, store))[1]


def _read_row(
    data: DataSection, verifier: VerifierSection, split: Split, row: RawRow, store: ImageStore | None
) -> _ReadRow | Problem:
    as_trl, kinds, tests_left_out = data.convention == "trl", row_kinds(row, verifier), 0
    if row.total_label and not as_trl:
        return Problem("total_row", f"it reads {row.total_label!r}, so it seems to sum up other rows")
    if made_up := data.whole_rows and not has_prompt(row, data):
        row = row._replace(prompt=as_prompt(row, data))
    given, chat = row.prompt, [] if "code" in kinds else verbatim_chat(row, data)
    if chat:
        read = read_verbatim(chat, row)
    else:
        read = read_with_images(row, data, split, store) if data.images else read_question(row, data)
    if isinstance(read, Problem):
        return read
    found, row = read
    messages = found if chat and found[-1]["role"] != "assistant" else before_answer(found)
    chat = chat[: len(messages)]
    if not messages:
        return Problem("empty_prompt", "the conversation begins with the assistant's answer")
    if problem := length_problem(messages, data.max_prompt_tokens):
        return problem
    if "code" in kinds and (row.answer or data.answer_column in LIVE_COLUMNS):
        task = messages[at := question_position(messages)]
        try:
            question, tests, tests_left_out = read_code_row(content_of(task), row, data, verifier.code.tests_kib)
        except (ValueError, RecursionError) as error:
            return Problem("unreadable_gold", f"code: {error}")
        messages, row = (*messages[:at], {**task, "content": question}, *messages[at + 1 :]), row._replace(answer=tests)
    gold = optional_gold(row, verifier) if as_trl or kinds == ("agent",) else read_gold(row, verifier)
    if isinstance(gold, Problem):
        if row.answer_in_chat and row.answer is None:
            detail = "there is no answer column, and the conversation does not end with an answer of the assistant"
            return Problem("missing_answer", detail)
        return gold
    return _ReadRow(row, given, messages, chat, gold, kinds, len(messages) < len(found), made_up, tests_left_out)


def _prompt_of(
    read: _ReadRow,
    known_ids: list[int] | None,
    data: DataSection,
    verifier: VerifierSection,
    encoder: PromptEncoder | None,
    split: Split,
    name: str,
    store: ImageStore | None,
) -> Prompt | Problem:
    row, given, messages, chat, gold, kinds, answered, made_up, tests_left_out = read
    ids = _encode(read, known_ids, data, encoder) if encoder else []
    if encoder and isinstance(ids, Problem) and data.whole_rows and (made_up or ids.problem != "too_long"):
        ids = encoder.encode([{"role": "user", "content": "?"}])  # the model sees only what the agent sends
    if isinstance(ids, Problem):
        return ids
    solution = cell(row.columns, data.solution_column) if split == "train" and data.solution_column else None
    if isinstance(solution, str) and len(solution) > MAX_TEXT_CHARACTERS:
        return Problem("too_long", f"the solution has {len(solution):,} characters, more than {MAX_TEXT_CHARACTERS:,}")
    marked = messages
    if data.images:
        messages = tuple(with_content(readable, message) for message in messages)
    asked = messages[0]["content"] if isinstance(row.prompt, str) else chat or list(messages)
    if data.images and "python" in kinds:
        plain = asked if isinstance(asked, str) else for_functions(marked, given)
        columns = row_context(verifier, row.columns, plain, row.answer, by_reference(data, split, store))
    else:
        columns = row_context(verifier, row.columns, asked, row.answer) if "python" in kinds else ""
    if not MODEL_KINDS.isdisjoint(kinds):
        columns = with_prompt(columns, asked)
        if data.format == "chat" and not (encoder and encoder.is_rendered(content_of(messages[0]))):
            columns = with_additions(columns, data.system, data.chat_template_kwargs)
    columns = with_row(columns, row) if data.whole_rows else columns
    text = shown_text(_as_seen(marked, ids, encoder))
    prompt = Prompt(
        id=f"{label(split, name)}-{row.number}",
        text=readable(text) if data.images else text,
        tokens=_int32(ids),
        answer=gold.answer,
        verifier=gold.verifier,
        answered=answered,
        columns=marked_columns(columns, gold.answer) if data.convention == "trl" and columns else columns,
        tests_left_out=tests_left_out,
        solution=_int32(encoder.encode_response(solution)) if encoder and isinstance(solution, str) else b"",
    )
    return with_features(prompt, row.columns, data) if split == "train" and data.feature_keys else prompt


def _encode(
    read: _ReadRow, known_ids: list[int] | None, data: DataSection, encoder: PromptEncoder
) -> list[int] | Problem:
    messages, chat = read.messages, read.chat
    if "code" in read.kinds and (problem := length_problem(messages, data.max_prompt_tokens)):  # with starter code
        return problem
    written = encoder.special_tokens_in(data.prompt_template) if data.format == "raw" and data.prompt_template else 0
    if written and encoder.special_tokens_in(messages[0]["content"]) > written:
        return Problem("special_token_text", "a column holds a control token, as data.prompt_template does")
    ids = known_ids or (encoder.encode_verbatim(chat) if chat else encoder.encode(messages))
    if not isinstance(ids, Problem) and len(ids) > data.max_prompt_tokens:
        of_images = sum(token < 0 for token in ids)
        fewer = f" ({of_images} for images, which data.processor_kwargs can lower)" if of_images else ""
        return Problem("too_long", f"{len(ids)} tokens{fewer}, data.max_prompt_tokens = {data.max_prompt_tokens}")
    return ids


def _as_seen(messages: Sequence[Message], ids: list[int], encoder: PromptEncoder | None) -> Sequence[Message]:
    """Return the messages without their other fields if the model sees none, so that an id hides no duplicate."""
    if not (encoder and any(map(other_fields, messages))):
        return messages
    bare = [{"role": message["role"], "content": message.get("content")} for message in messages]
    return bare if encoder.encode(bare) == ids else messages


def _int32(ids: Sequence[int]) -> bytes:
    return struct.pack(f"<{len(ids)}i", *ids)
