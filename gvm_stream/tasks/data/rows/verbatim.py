"""Reads rows for `data.convention = "trl"`, which the chat template and the reward functions get unchanged."""

from __future__ import annotations

import json
import zlib
from collections.abc import Mapping
from typing import Any

from gvm_stream.config import DataSection, VerifierSection
from gvm_stream.tasks.data.row_check import Gold, Message, Problem, read_gold, read_messages
from gvm_stream.tasks.data.sources import RawRow
from gvm_stream.tasks.images.layout import image_parts
from gvm_stream.verify.reward.signature import AS_TRL
from gvm_stream.verify.reward_function import needs_gold


def verbatim_chat(row: RawRow, data: DataSection) -> list[Any]:
    """Return the messages of a row if they are to be passed on as they are, or else none."""
    chat = row.prompt
    if data.convention != "trl" or data.format != "chat" or not isinstance(chat, list):
        return []
    if data.images or data.prompt_template or data.option_columns:
        return []
    usual = all(isinstance(one, Mapping) and isinstance(one.get("role"), str) for one in chat)
    return chat if usual and not image_parts(chat) else []


def read_verbatim(chat: list[Any], row: RawRow) -> tuple[tuple[Message, ...], RawRow] | Problem:
    """Like `read_question`. The messages are those that people read, and by which two prompts are told apart."""
    messages = read_messages([{"role": one["role"], "content": _as_text(one)} for one in chat], chat=True)
    if isinstance(messages, Problem):
        return messages
    answered = row.answer_in_chat and chat[-1]["role"] == "assistant"
    return messages, row._replace(answer=chat[-1].get("content")) if answered else row


def optional_gold(row: RawRow, verifier: VerifierSection) -> Gold | Problem:
    """Like `read_gold`. If no reward takes a gold answer, no value is refused, and a list is no set of answers."""
    gold = read_gold(row, verifier)
    if row.verifier or needs_gold(verifier, "", row.columns):
        return gold
    if isinstance(row.answer, list):
        return Gold(json.dumps(row.answer, default=str), "")
    return Gold("", "") if isinstance(gold, Problem) else gold


def marked_columns(columns: str, answer: str) -> str:
    """Return `Prompt.columns` with the key of this convention. Its value tells rows with one prompt and different
    answers apart, so that they are no conflict."""
    return json.dumps(json.loads(columns) | {AS_TRL: zlib.crc32(answer.encode())})


def _as_text(message: Mapping[str, object]) -> str:
    filled = {key: value for key, value in message.items() if key != "role" and value is not None}
    if isinstance(text := filled.get("content"), str) and len(filled) == 1 and text.strip():
        return text
    return json.dumps(filled, default=str, ensure_ascii=False)
