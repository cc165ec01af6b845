"""Encodes prompts as token ids, with the chat template and the BOS token exactly once, whatever a prompt holds."""

from __future__ import annotations

import re
import uuid
from collections.abc import Iterator, Sequence
from copy import copy
from functools import cached_property
from itertools import groupby
from typing import TYPE_CHECKING, Any

import jinja2
import msgspec
import numpy as np

from gvm_stream.config import DataSection
from gvm_stream.errors import ConfigError
from gvm_stream.models.tokens import end_of_turn, framing_tokens, read_template
from gvm_stream.tasks.data.context_window import end_token_ids as end_token_ids
from gvm_stream.tasks.data.messages import content_of, has_text_parts, map_texts, texts_in, with_content
from gvm_stream.tasks.data.prompts import Prompt
from gvm_stream.tasks.data.rendering import render_all
from gvm_stream.tasks.data.row_check import TOOL_ROLES, Message, Problem
from gvm_stream.tasks.data.turn_encoding import by_turns
from gvm_stream.tasks.images.marks import MARK, as_parts, stored_path

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


SHOWN = 200
"""Number of characters that `PromptEncoder.show` includes from the beginning and of the end of a long prompt."""
TEMPLATE_ERRORS = (jinja2.TemplateError, TypeError, ArithmeticError)
"""Errors that a chat template raises for messages or variables that it does not expect."""
THINKING = re.compile(r"[<\[◁]\|?/?(?:think|thinking|channel)\|?[>\]▷]", re.IGNORECASE)
"""Tags with which chat templates frame the reasoning of a model."""


class PromptEncoder:
    """Encodes prompts in the format that `data.format` names.

    If a prompt contains the text of a special token, such as an end marker, that text is encoded as plain text and
    never as a control token. The only exception is a prompt that is a whole conversation as the chat template writes
    it: it is taken as it is, with its control tokens. So is every prompt with `data.convention = "trl"`.
    """

    def __init__(
        self, tokenizer: PreTrainedTokenizerBase, data: DataSection, end_tokens: Sequence[int] = (), source: str = ""
    ) -> None:
        """`source` is the model whose processor `data.images` needs. If empty, it is where the tokenizer came from."""
        self._images = None
        if data.images:
            from gvm_stream.tasks.images.tokens import ImageTokens

            self._images = ImageTokens(source or tokenizer.name_or_path, data)
        template = read_template(data.chat_template) or (self._images.chat_template if self._images else None)
        self._template_kwargs = {**data.chat_template_kwargs, "chat_template": template}
        has_template = bool(template or tokenizer.chat_template)
        if data.format == "chat" and not has_template:
            raise ConfigError(
                f'data.format = "chat" needs a chat template, which the tokenizer of {tokenizer.name_or_path!r} '
                'does not have; use data.format = "raw", or give one as data.chat_template'
            )
        self._tokenizer = tokenizer
        self._chat = data.format == "chat"
        self._system = data.system
        self._verbatim = data.convention == "trl" and not data.images
        self._tools = list(_tool_names(data.chat_template_kwargs.get("tools")))
        added = tokenizer.added_tokens_decoder.values()
        self._special = {*tokenizer.all_special_tokens, *(token.content for token in added if token.special)} - {""}
        self._any_special = re.compile(f"({'|'.join(map(re.escape, sorted(self._special, reverse=True)))})")
        self._bos = str(tokenizer.bos_token or "")
        frames = [self._frame(role) for role in ("user", "system")] if has_template else [("", "")]
        self._template_bos = self._bos if frames[0][0].startswith(self._bos) else ""
        self._openings = tuple({before.removeprefix(self._bos) for before, _ in frames} - {""})
        self._turn = frames[0][1]
        """Text that the chat template writes between the user's question and the assistant's answer."""
        if reasoning := THINKING.search(self._turn):  # prompts may have been rendered with or without it
            self._turn = self._turn[: reasoning.start()].rstrip()
        self._turn_starts = (*self._special, *self._openings)
        self._special_openings = tuple(filter(self._holds_special, self._openings))
        turn_end = end_of_turn(tokenizer, self._template_kwargs)
        self._chat_ids = by_turns(self._all_ids, tokenizer, turn_end)
        self._end = turn_end if self._chat and turn_end is not None else tokenizer.eos_token_id
        framing = tokenizer.convert_ids_to_tokens(sorted(framing_tokens(tokenizer, [*end_tokens, turn_end])))
        roles = {token for token in self._special if token in frames[0][0] + self._turn}
        self._tags = self._special - {*framing} - {token for token in roles if not THINKING.search(token)}
        """Special tokens that belong to the text of a response, such as `</think>`."""

    def with_system(self, system: str) -> PromptEncoder:
        """Return an encoder that differs only in its system message."""
        other = copy(self)
        other._system = system
        return other

    def encode(self, messages: Sequence[Message]) -> list[int] | Problem:
        """Return the token ids [P] of a prompt, or the problem with it.

        `data.system` is added as the system message unless the prompt begins with its own.
        """
        if any(map(has_text_parts, messages)) and not self._reads_parts:
            messages = [{**one, "content": content_of(one)} if has_text_parts(one) else one for one in messages]
        if not self._images:
            return self._encode(messages)
        marks = [mark for message in messages for mark in MARK.findall(content_of(message))]
        written = MARK.sub(self._images.token, content_of(messages[0]).removeprefix("".join(marks)))
        rendered = len(messages) == 1 and self.is_rendered(written)
        ids = self._encode([{**messages[0], "content": written}] if rendered else messages)
        return ids if isinstance(ids, Problem) else self._images.expand(ids, marks)

    def encode_verbatim(self, chat: Sequence[Message]) -> list[int] | Problem:
        """Return the token ids [P] of messages that may have any fields, and whose special tokens are real ones."""
        try:
            return self._chat_ids([self._render(self._after_system(chat))])[0]
        except TEMPLATE_ERRORS as error:
            return Problem("template_refused", f"the chat template says: {error}")

    def encode_ordinary(self, prompts: Sequence[Sequence[Message]]) -> list[list[int] | None]:
        """Return for each prompt what `encode` and `encode_verbatim` do, in a fraction of their time, or None if it
        needs them: if it has more than roles and plain texts, or if the chat template refuses one of the prompts."""
        ordinary = {n: messages for n, messages in enumerate(prompts) if all(map(self._is_ordinary, messages))}
        if self._images or len(ordinary) < 2:
            return [None] * len(prompts)
        if self._chat:
            try:
                chats = [self._after_system(one) for one in ordinary.values()]
                ids = self._chat_ids(render_all(self._tokenizer, chats, self._template_kwargs))
            except TEMPLATE_ERRORS:
                return [None] * len(prompts)
        else:
            ids = self._all_ids([one[0]["content"] for one in ordinary.values()], plain=not self._verbatim, bos=True)
        return [*map(dict(zip(ordinary, ids, strict=True)).get, range(len(prompts)))]

    def _is_ordinary(self, message: Message) -> bool:
        if len(message) != 2 or not isinstance(text := message.get("content"), str):
            return False
        return not (self._holds_special(f"role {message['role']} content {text}") or self.is_rendered(text))

    @cached_property
    def _reads_parts(self) -> bool:
        """Whether the chat template takes content in parts. Others fail on it, drop it or write its `repr`."""
        text = f"{uuid.uuid4().hex}\n."
        try:
            return text in self._render([{"role": "user", "content": [{"type": "text", "text": text}]}])
        except TEMPLATE_ERRORS:
            return False

    def _after_system(self, messages: Sequence[Message]) -> Sequence[Message]:
        if self._system and messages[0]["role"] != "system":
            return [{"role": "system", "content": self._system}, *messages]
        return messages

    def _encode(self, messages: Sequence[Message]) -> list[int] | Problem:
        if self._tools and len(messages) == 1 and self.is_rendered(text := content_of(messages[0])):
            if missing := [name for name in self._tools if name not in text]:
                return Problem("already_rendered", f"the chat template was applied without the tool {missing[0]}")
            return self._encode_raw(text)
        if not self._chat or (len(messages) == 1 and self.is_rendered(content_of(messages[0]))):
            return self._encode_raw(content_of(messages[0]))
        if any(self.is_rendered(content_of(one)) for one in messages if one["role"] not in TOOL_ROLES):
            detail = "one of several messages has already been put through the chat template"
            return Problem("already_rendered", detail)
        messages = self._after_system(messages)
        try:
            rendered = self._render(messages)
            if any(map(self._holds_special, texts_in(messages))):
                return self._encode_around(rendered, messages)
        except TEMPLATE_ERRORS as error:
            return Problem("template_refused", f"the chat template says: {error}")
        return self._chat_ids([rendered])[0]

    def encode_response(self, text: str) -> list[int]:
        """Return the token ids of a response that the model ends itself. They are empty if the text is."""
        if not text.strip():
            return []
        ids = self._ids(text, plain=self._holds_control(text))
        return ids if self._end is None else [*ids, self._end]

    def thinks(self) -> bool:
        """Return whether the model will reason before it answers: its chat template knows of reasoning, and does not
        close it in the prompt."""
        template = str(self._template_kwargs["chat_template"] or self._tokenizer.chat_template)
        if not self._chat or not (THINKING.search(template) or "thinking" in template):
            return False
        if tags := THINKING.findall(self._frame("user")[1]):
            return "/" not in tags[-1]
        return all(value for name, value in self._template_kwargs.items() if name in ("enable_thinking", "thinking"))

    def _encode_raw(self, text: str) -> list[int] | Problem:
        plain = text.removeprefix(self._bos)
        if self._verbatim and not self._chat:
            return self._ids(text, bos=plain == text)
        if self.is_rendered(text):
            question, _, answer = text.rpartition(self._turn) if self._turn else (text, "", "")
            if not question:
                detail = "the chat template was applied without add_generation_prompt=True, so no answer can begin"
                return Problem("incomplete_chat", detail)
            if self._holds_control(answer):
                return Problem(
                    "answer_in_prompt", f"the conversation continues with an answer: {answer.strip()[:40]!r}"
                )
            return self._ids(text if text != plain else self._template_bos + text)
        if plain != text:
            return self._ids(self._bos) + self._ids(plain, plain=True)
        return self._ids(text, plain=True, bos=True)

    def is_rendered(self, text: str) -> bool:
        """Return whether a text has the form in which the chat template writes conversations.

        Special-token text that somebody typed into a prompt does not have that form.
        """
        plain = text.removeprefix(self._bos)
        if self._turn and self._turn in plain and plain.startswith(self._turn_starts):
            return True
        return plain.startswith(self._special_openings)

    def special_tokens_in(self, text: str) -> int:
        return sum(map(text.count, self._special))

    def _holds_special(self, text: str) -> bool:
        return bool(self._special and self._any_special.search(text))

    def _holds_control(self, text: str) -> bool:
        return any(token in text for token in self._special - self._tags)

    def _frame(self, role: str) -> tuple[str, str]:
        """Return the texts that the chat template writes before and after a single message with this role.

        Both are empty if the template refuses such a conversation.
        """
        mark = uuid.uuid4().hex
        try:
            before, _, after = self._render([{"role": role, "content": mark}]).partition(mark)
        except TEMPLATE_ERRORS:
            return "", ""
        return before, after.rstrip()

    def decode(self, tokens: list[int]) -> str:
        return str(self._tokenizer.decode(tokens, clean_up_tokenization_spaces=False))

    def show(self, prompt: Prompt) -> str:
        """Return a prompt in one line as the model gets it, with control tokens.

        Only the beginning and the end of a long prompt are shown.
        """
        tokens = np.frombuffer(prompt.tokens, "<i4").tolist()
        text = "".join(
            f"[{len([*run])} tokens of {stored_path(image)}]" if image else self.decode([*run])
            for image, run in groupby(tokens, lambda token: min(token, 0))
        )
        if len(text) > 2 * SHOWN:
            return f"{len(tokens)} tokens: {text[:SHOWN]!r} ... {text[-SHOWN:]!r}"
        return f"{len(tokens)} tokens: {text!r}"

    def _encode_around(self, rendered: str, messages: Sequence[Message]) -> list[int] | Problem:
        """Encode the template's own text with control tokens and the text of the messages without them.

        A template is a program and may change the messages. The result is therefore used only if the pieces add up to
        the rendered prompt; otherwise a problem is returned.
        """
        nonce = uuid.uuid4().hex

        def hidden(text: str) -> str:
            return self._any_special.sub(lambda token: f"{nonce}{token[0].encode().hex()}_", text)

        def restored(text: str) -> str:
            return re.sub(f"{nonce}([0-9a-f]+)_", lambda mark: bytes.fromhex(mark[1]).decode(), text)

        between = self._any_special.split(self._render(map_texts(hidden, messages)))
        pieces = [(restored("".join(run)), plain) for plain, run in groupby(between, lambda text: nonce in text)]
        ids = [token for text, plain in pieces if text for token in self._ids(text, plain=plain)]
        if "".join(text for text, _ in pieces) == rendered == self._tokenizer.decode(ids):
            return ids
        found = next(token for token in self._special for text in texts_in(messages) if token in text)
        return Problem("special_token_text", f"the prompt holds {found!r}, a control token for this chat template")

    def _render(self, messages: Sequence[Message]) -> str:
        chat: list[Any] = [with_content(as_parts, one) if self._images else one for one in messages]
        text = self._tokenizer.apply_chat_template(
            chat, add_generation_prompt=True, tokenize=False, **self._template_kwargs
        )
        assert isinstance(text, str)
        return text

    def _ids(self, text: str, *, plain: bool = False, bos: bool = False) -> list[int]:
        """With `bos`, add what the tokenizer puts before every text, but never what it puts after it."""
        found = self._tokenizer(
            text, add_special_tokens=bos, split_special_tokens=plain, return_special_tokens_mask=bos
        )
        ids = msgspec.convert(found["input_ids"], list[int])
        return _without_suffix(ids, found["special_tokens_mask"]) if bos else ids

    def _all_ids(self, texts: list[str], *, plain: bool = False, bos: bool = False) -> list[list[int]]:
        """Like `_ids`, by the batch call of `tokenizers`, which spares the offsets and masks."""
        backend = getattr(self._tokenizer, "backend_tokenizer", None)
        if backend is None or len(texts) < 2:
            return [self._ids(text, plain=plain, bos=bos) for text in texts]
        first = self._ids(texts[0], plain=plain, bos=bos)  # transformers thereby sets the options of the backend
        others = backend.encode_batch_fast(texts[1:], add_special_tokens=bos)
        return [first, *[_without_suffix(one.ids, one.special_tokens_mask) if bos else one.ids for one in others]]


def _without_suffix(ids: list[int], added: Sequence[int]) -> list[int]:
    while len(ids) > 1 and added[len(ids) - 1]:
        ids.pop()
    return ids


def _tool_names(schemas: object) -> Iterator[str]:
    for schema in schemas if isinstance(schemas, list) else ():
        match schema:
            case {"function": {"name": str(name)}}:
                yield name
