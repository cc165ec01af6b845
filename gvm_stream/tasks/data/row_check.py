"""Reads the prompt and the gold answer of one row and says why a row cannot be used."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping, Sequence
from datetime import date, time, timedelta
from decimal import Decimal

import msgspec
import numpy as np

from gvm_stream.config import DataSection, VerifierSection
from gvm_stream.config.verifier import ANSWER_KINDS, VERIFIER_KINDS, used_kinds
from gvm_stream.tasks.data.column_template import fill_template, shows_options
from gvm_stream.tasks.data.columns import as_text, nearest
from gvm_stream.tasks.data.floats import before_widening
from gvm_stream.tasks.data.json_files import WrittenNumber
from gvm_stream.tasks.data.limits import MAX_TEXT_CHARACTERS, max_prompt_characters
from gvm_stream.tasks.data.messages import Message as Message
from gvm_stream.tasks.data.messages import content_of, has_text_parts, other_fields, whole_text
from gvm_stream.tasks.data.multiple_choice import read_choices
from gvm_stream.tasks.data.sources import RawRow
from gvm_stream.tasks.images.layout import image_parts
from gvm_stream.verify.gold_answers import JSON_KINDS, any_of, gold_problem, require_settings
from gvm_stream.verify.reward_function import needs_gold

SHAREGPT_ROLES = {"human": "user", "gpt": "assistant"}
TOOL_ROLES = ("tool", "function", "ipython")
"""Roles of a tool's result, which may be empty or any JSON value."""
PLAIN_NUMBER = re.compile(r"-?[0-9]{1,15}(?:\.[0-9]{1,15})?")
NUMBER_KINDS = frozenset({"exact", "numeric", "gsm8k", "math"})
"""Verifiers that need no settings, and can use every `PLAIN_NUMBER` as a gold answer."""


class Problem(msgspec.Struct, frozen=True):
    """The reason why a row is left out. Its fields become the `problem` and `detail` of the row's `BadRow`."""

    problem: str
    detail: str


def read_question(row: RawRow, data: DataSection) -> tuple[tuple[Message, ...], RawRow] | Problem:
    """Return the whole conversation of a row, with the template filled in and the options shown, and the row with the
    gold answer that goes with it. Return the problem if there is one."""
    try:
        choices = read_choices(row.columns, data.option_columns) if data.option_columns else None
    except ValueError as error:
        return Problem("unreadable_choices", str(error))
    if data.prompt_template:
        row = row._replace(prompt=fill_template(data, row.columns, choices))
    messages = read_messages(row.prompt, chat=data.format == "chat")
    if isinstance(messages, Problem):
        return messages
    if row.answer_in_chat and messages[-1]["role"] == "assistant":
        row = row._replace(answer=content_of(messages[-1]))
    if choices and (asked := before_answer(messages)):
        question = content_of(asked[at := question_position(asked)])
        if not (shows_options(data) or choices.stand_in(question)):
            shown = {**asked[at], "content": f"{question.rstrip()}\n\n{choices.shown()}"}
            messages = (*messages[:at], shown, *messages[at + 1 :])
        if problem := _encoding_problem(choices.shown(), "an option"):
            return problem
        try:
            if isinstance(row.answer, list):
                row = row._replace(answer=[choices.letter(one, data.choice_answer) for one in row.answer])
            elif as_text(row.answer).strip():
                row = row._replace(answer=choices.letter(row.answer, data.choice_answer))
        except ValueError as error:
            return Problem("unreadable_gold", str(error))
    return messages, row


def length_problem(messages: Sequence[Message], max_tokens: int) -> Problem | None:
    """Return a problem if a prompt is so long that it is not worth the tokenizer's time and memory."""
    characters = sum(map(len, map(whole_text, messages)))
    if max(characters, 4 * len(messages)) > max_prompt_characters(max_tokens):
        return Problem("too_long", f"{characters:,} characters, data.max_prompt_tokens = {max_tokens}")
    return None


def read_messages(value: object, *, chat: bool) -> tuple[Message, ...] | Problem:
    """Return the prompt as chat messages, or the problem with it.

    A text becomes one user message. A list of messages is accepted only if `chat` is true.
    """
    messages: tuple[Message, ...]
    if value is None or isinstance(value, str):
        messages = ({"role": "user", "content": "" if value is None else value},)
    elif not isinstance(value, Sequence) or isinstance(value, bytes):
        return Problem("not_text", f"the prompt is of type {type(value).__name__}, not a text or a list of messages")
    elif not chat:
        return Problem("not_text", 'a prompt that is a list of messages needs data.format = "chat"')
    else:
        found = [_read_message(item) for item in value]
        refused = [item for item in found if isinstance(item, Problem)]
        if refused:
            return refused[0]
        messages = tuple(item for item in found if not isinstance(item, Problem))
    for message in messages:
        if problem := _encoding_problem(whole_text(message), "the prompt"):
            return problem
    if not messages or _is_blank(messages[-1]):
        return Problem("empty_prompt", "the prompt is missing, empty or blank")
    return messages


def _is_blank(message: Message) -> bool:
    return not (content_of(message).strip() or message["role"] in TOOL_ROLES or message.get("tool_calls"))


def _read_message(item: object) -> Message | Problem:
    if isinstance(item, Mapping):
        # Arrow gives each message the fields of all others, as None.
        message = {key: value for key, value in item.items() if value is not None or key == "content"}
        if "from" in message and "value" in message:  # ShareGPT
            speaker, text = message.pop("from"), message.pop("value")
            message |= {"role": SHAREGPT_ROLES.get(str(speaker), speaker), "content": text}
        role, content = message.get("role"), message.get("content")
        calls = role == "assistant" and content is None and other_fields(message)
        result = role in TOOL_ROLES and not image_parts([item])
        named = isinstance(role, str) and role.replace("-", "_").isidentifier()  # the template inserts it unchanged
        if named and (isinstance(content, str) or has_text_parts(message) or calls or result):
            return message
    if image_parts([item]):
        return Problem(
            "not_text", "a message with an image needs data.images = true, and no parts but texts and images"
        )
    return Problem("not_text", "a message of the prompt is not an object with a role (one word) and a content (text)")


def before_answer(messages: tuple[Message, ...]) -> tuple[Message, ...]:
    """Return the messages before the assistant's answer to the last question or result, or all if there is none."""
    if messages[-1]["role"] == "user":
        return messages
    roles = [message["role"] for message in messages]
    asked = max((position for position, role in enumerate(roles) if role not in ("assistant", "system")), default=0)
    return messages[: roles.index("assistant", asked)] if "assistant" in roles[asked:] else messages


def question_position(messages: Sequence[Message]) -> int:
    """Return the position of the user's last message, or else of the last one."""
    return max((n for n, message in enumerate(messages) if message["role"] == "user"), default=len(messages) - 1)


def shown_text(messages: Sequence[Message]) -> str:
    """Return the prompt as readable text. Two prompts count as the same if their texts are equal."""
    if len(messages) == 1 and messages[0]["role"] == "user":
        return whole_text(messages[0])
    return "\n\n".join(f"{message['role']}: {whole_text(message)}" for message in messages)


def read_answer(value: object) -> str | Problem:
    """Return the gold answer as text without surrounding blanks, or the problem with it.

    If the value is a list, each of its answers is right. Numbers keep the form in which a JSON file writes them, except
    that whole floats lose their `.0`, because many programs add it to integers when they save them.
    """
    if isinstance(value, list):
        answers = [
            Problem("not_text", "a list of answers holds a list") if isinstance(one, list) else read_answer(one)
            for one in value
        ]
        refused = [answer for answer in answers if isinstance(answer, Problem)]
        if refused or not answers:
            return refused[0] if refused else Problem("missing_answer", "the list of answers is empty")
        return any_of(answer for answer in answers if isinstance(answer, str))
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, float):
        value = before_widening(value)
    if isinstance(value, WrittenNumber):
        return value.text.removesuffix(".0")
    if value is None or (isinstance(value, float) and not math.isfinite(value)):
        return Problem("missing_answer", f"the answer is {value!r}")
    if isinstance(value, int | Decimal):
        return format(value, "d" if isinstance(value, int) else "f")
    if isinstance(value, float):
        return np.format_float_positional(value, trim="-")
    if isinstance(value, date | time | timedelta):  # a spreadsheet also makes a date of "1/2"
        detail = f"the answer is stored as a date or time ({value}), not as it was written; format the column as text"
        return Problem("not_text", f"{detail}, and enter it again")
    if not isinstance(value, str):
        return Problem("not_text", f"the answer is of type {type(value).__name__}, not a text or a number")
    if not value.strip():
        return Problem("missing_answer", "the answer is empty or blank")
    return _encoding_problem(value, "the answer") or value.strip()


class Gold(msgspec.Struct, frozen=True):
    answer: str
    verifier: str
    """Verifier that the row names, or an empty string if the configured verifier applies."""


def row_kinds(row: RawRow, verifier: VerifierSection) -> tuple[str, ...]:
    """Return the verifiers that apply to a row."""
    kind = str(row.verifier or "").strip()
    return (kind,) if kind else used_kinds(verifier)


def read_gold(row: RawRow, verifier: VerifierSection) -> Gold | Problem:
    """Return the gold answer of a row with the verifier that the row names, or the problem with them.

    Raise ConfigError if a verifier that applies to the row needs settings that are not set.
    """
    kind = "" if row.verifier is None else str(row.verifier).strip()
    if kind and kind not in VERIFIER_KINDS:
        return Problem("unknown_verifier", f"there is no verifier {kind[:40]!r}{nearest(kind, VERIFIER_KINDS)}")
    kinds = row_kinds(row, verifier)
    if type(row.answer) in (str, int) and NUMBER_KINDS.issuperset(kinds) and PLAIN_NUMBER.fullmatch(str(row.answer)):
        return Gold(str(row.answer), kind)  # reading it as a formula would take a third of the time for a short row
    if isinstance(row.answer, list) and (readers := JSON_KINDS.intersection(kinds)):
        detail = f"a list may be several answers or one JSON value for {min(readers)}; write the JSON value as a text"
        return Problem("ambiguous_answer", detail)
    answer = read_answer(row.answer)
    for used in kinds:
        require_settings(verifier, used)
    if isinstance(answer, Problem) and kinds == ("python",) and not isinstance(row.answer, str | float | None):
        answer = json.dumps(row.answer, default=str)  # the functions get the value itself
    if isinstance(answer, Problem):
        return answer if needs_gold(verifier, kind, row.columns) else Gold("", kind)
    if len(answer) > MAX_TEXT_CHARACTERS and (ANSWER_KINDS - {"code", "reasoning_gym"}).intersection(kinds):
        return Problem("too_long", f"the answer has {len(answer):,} characters, more than {MAX_TEXT_CHARACTERS:,}")
    if problem := gold_problem(verifier, kind, answer):
        return Problem("unreadable_gold", problem)
    return Gold(answer, kind)


def _encoding_problem(text: str, what: str) -> Problem | None:
    """Return a problem if the text holds a lone surrogate.

    A `str` can hold one, but UTF-8 cannot encode it, so the text could not be sent over the wire.
    """
    try:
        text.encode()
    except UnicodeEncodeError as error:
        return Problem("not_text", f"{what} has a lone surrogate at character {error.start + 1}")
    return None
