"""The tokens that a reward model reads of a prompt and its response.

A text that is too long loses its start, a pair the end of its longer part, and a response alone its end. A model whose
positions have no limit reads 8,192 tokens. Special tokens in a response stay text, so it cannot fake a turn.
"""

from __future__ import annotations

import json
import re
import sys
import uuid
from contextlib import suppress
from typing import Any, NamedTuple

import jinja2
from tokenizers import AddedToken
from transformers.models.auto.modeling_auto import MODEL_FOR_MASKED_LM_MAPPING_NAMES

from gvm_stream.verify.parts.conversation import Chat, ShownPrompt, conversation_of, without_system_role
from gvm_stream.verify.verdict import VerifyItem

_BREAK = uuid.uuid4().hex
"""A token that is put into the text of a control token, and left out of the ids. `split_special_tokens` would also
split the template's tokens, and does not stop a Unigram model from finding `</s>` in its vocabulary."""


class Row(NamedTuple):
    ids: tuple[int, ...]
    types: tuple[int, ...] = ()
    """`token_type_ids` of a pair, if the model takes them."""


def usual_format(tokenizer: Any, config: Any) -> str:  # noqa: ANN401
    """Return what `auto` stands for. An encoder with one output ranks pairs, unless it was fitted to grades."""
    if tokenizer.chat_template:
        return "chat"
    ranks = config.num_labels == 1 and config.problem_type is None
    return (
        "pair" if ranks and tokenizer.sep_token and config.model_type in MODEL_FOR_MASKED_LM_MAPPING_NAMES else "text"
    )


class InputEncoder:
    def __init__(self, tokenizer: Any, form: str, longest: int) -> None:  # noqa: ANN401
        """`form` is a `verifier.reward_model.format` other than `auto`. The tokenizer is changed."""
        self._tokenizer, self._form, self._longest, self._has_warned = tokenizer, form, longest, False
        self._bos = [token for token in tokenizer("a").input_ids[:1] if token == tokenizer.bos_token_id]
        """The BOS token, if the tokenizer adds it."""
        frame, self._turn, self._end = self._frame()
        added = [one.content for one in tokenizer.added_tokens_decoder.values() if one.special or one.content in frame]
        controls = {one for one in (*tokenizer.all_special_tokens, *added) if one.strip()[1:] and "think" not in one}
        self._control = re.compile(f"(?={'|'.join(map(re.escape, controls)) or '(?!)'}).", re.DOTALL)
        """Matches the first character of a control token."""
        tokenizer.add_tokens([AddedToken(_BREAK, normalized=False)])
        self._break = tokenizer.convert_tokens_to_ids(_BREAK)

    def encode(self, item: VerifyItem) -> Row:
        prompt, response = conversation_of(item), self._as_text(item.response)
        if self._form == "pair":
            return self._row(self._as_text(prompt.text), response, side="right")
        if self._form == "response":
            return self._row(response, side="right")
        if self._form == "text":
            return self._row(prompt.text + response, side="left")
        if self._form == "trl" and not prompt.is_chat:
            return self._row(prompt.text + response, side="left", special=False)
        if not self._tokenizer.chat_template:  # with which TRL would fail
            return self._row(prompt.text + response, side="left")
        return self._chat_row(self._chat_text(prompt, item))

    def _chat_text(self, prompt: ShownPrompt, item: VerifyItem) -> str:
        if not prompt.is_chat and self._control.search(self._turn) and self._turn in prompt.text:
            return f"{prompt.text}{self._as_text(item.response)}{self._end}"  # the row has been through the template
        reply = json.loads(item.messages) if item.messages else [{"role": "assistant", "content": item.response}]
        options = {key: one for key, one in prompt.template_kwargs.items() if self._form == "trl" and key != "tools"}
        chat = self._as_text(prompt.messages + reply)
        try:
            return self._render(chat, **options)
        except jinja2.TemplateError:
            if chat[0]["role"] != "system":
                raise
            return self._render(without_system_role(chat), **options)

    def _chat_row(self, text: str) -> Row:
        ids = self._tokenizer(text, add_special_tokens=False, verbose=False).input_ids
        ids = [token for token in ids if token != self._break]
        if self._form != "trl" and ids[:1] != self._bos:
            ids = self._bos + ids
        if (excess := len(ids) - self._longest) > 0:
            self._warn()
            kept = int(ids[0] == self._tokenizer.bos_token_id)
            del ids[kept : kept + excess]
        return Row(tuple(ids))

    def _row(self, *texts: str, side: str, special: bool = True) -> Row:
        tokenizer = self._tokenizer
        tokenizer.truncation_side = side
        batches = [[text] for text in texts]  # outside a batch, an empty response would end the pair
        found = tokenizer(*batches, add_special_tokens=special, truncation=True, max_length=self._longest)
        ids = found.input_ids[0] or [tokenizer.eos_token_id or 0]
        if len(ids) == self._longest:
            self._warn()
        kept = [index for index, token in enumerate(ids) if token != self._break]
        types = [found.token_type_ids[0][index] for index in kept] if texts[1:] and "token_type_ids" in found else []
        return Row(tuple(ids[index] for index in kept), tuple(types))

    def _as_text(self, value: Any) -> Any:  # noqa: ANN401
        """Return a text, or messages, in which the tokenizer finds no control token."""
        if isinstance(value, dict):
            return {self._as_text(key): self._as_text(member) for key, member in value.items()}
        if isinstance(value, list):
            return [self._as_text(member) for member in value]
        return self._control.sub(rf"\g<0>{_BREAK}", value) if isinstance(value, str) else value

    def _frame(self) -> tuple[str, str, str]:
        """Return all that the template writes of its own, what it writes before a response, and what after it."""
        with suppress(jinja2.TemplateError, TypeError, ValueError):
            text = self._render([{"role": role, "content": _BREAK} for role in ("user", "assistant")])
            before, turn, end = text.split(_BREAK)
            return before + turn + end, turn.partition("<think>")[0].rstrip(), end
        return "", "", ""

    def _render(self, chat: Chat, **options: object) -> str:
        return str(self._tokenizer.apply_chat_template(chat, tokenize=False, **options))

    def _warn(self) -> None:
        if not self._has_warned:
            name, self._has_warned = self._tokenizer.name_or_path, True
            sys.stderr.write(f"the reward model {name} reads {self._longest} tokens, so longer texts are truncated\n")
