"""A renderer for models that the library `renderers` does not know: it goes by their chat template.

The library's own fallback renders the whole conversation again for every turn, which may change tokens that the model
has sampled, and it knows no tools. This one keeps the tokens and adds the new messages only, and it understands calls
that are written as <tool_call>{"name": ..., "arguments": {...}}</tool_call>.
"""

from __future__ import annotations

import json
import re
import uuid
from dataclasses import replace
from functools import lru_cache
from typing import Any

from renderers.base import ParsedResponse, ParsedToolCall, RenderedTokens, ToolCallParseStatus
from renderers.configs import DefaultRendererConfig
from renderers.default import DefaultRenderer

from gvm_stream.dependencies.private_names import with_decoded_tool_arguments
from gvm_stream.models.tokens import MARK, end_of_turn, framing_tokens

END_TOKENS = "end_token_ids"
"""Setting of the renderer with the end tokens that the files of the model name."""
CALL = re.compile(r"<tool_call>(.*?)</tool_call>", re.DOTALL)


class _KeepingTags:
    """A tokenizer whose special tokens, which the library strips from responses, lack tags such as <tool_call>."""

    def __init__(self, tokenizer: Any, end_tokens: list[int]) -> None:  # noqa: ANN401
        self._tokenizer = tokenizer
        self.all_special_tokens = tokenizer.convert_ids_to_tokens(sorted(framing_tokens(tokenizer, end_tokens)))
        self._encoded = lru_cache(64)(tokenizer.encode)

    def encode(self, text: str, **options: object) -> list[int]:
        """The library encodes the same few markers several times for every turn."""
        return list(self._encoded(text, **options))

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401
        return getattr(self._tokenizer, name)


class ChatTemplateRenderer(DefaultRenderer):
    config_class = DefaultRendererConfig
    supports_tools = True

    def __init__(self, tokenizer: Any, config: DefaultRendererConfig | None = None) -> None:  # noqa: ANN401
        options = (config and config.model_extra) or {}
        named = (tokenizer.eos_token_id, *options.get(END_TOKENS, ()), end_of_turn(tokenizer, options))
        self._end_tokens = [token for token in dict.fromkeys(named) if token is not None]
        special = [re.escape(token.content) for token in tokenizer.added_tokens_decoder.values() if token.special]
        self._special, self._fence = re.compile(f"(?:{'|'.join(special) or '(?!)'})+"), uuid.uuid4().hex
        super().__init__(_KeepingTags(tokenizer, self._end_tokens), config)

    def get_stop_token_ids(self) -> list[int]:
        return self._end_tokens

    def parse_response(self, token_ids: list[int], **options: Any) -> ParsedResponse:  # noqa: ANN401
        parsed = super().parse_response(token_ids, **options)
        if parsed.tool_calls or not (found := CALL.findall(parsed.content or "")):
            return parsed
        return replace(parsed, content=CALL.sub("", parsed.content).strip(), tool_calls=list(map(_call, found)))

    def bridge_to_next_turn(
        self,
        previous_prompt_ids: list[int],
        previous_completion_ids: list[int],
        new_messages: list[Any],
        *,
        tools: list[Any] | None = None,
    ) -> RenderedTokens | None:
        """Return the prompt of the next turn, or None if the template does not just add text for new messages."""
        before = [{"role": "user", "content": "?"}, {"role": "assistant", "content": MARK}]
        try:
            text = self._text([*before, *new_messages], tools, add_generation_prompt=True)
        except Exception:  # a template may raise anything about messages that it does not expect
            return None
        _, found, added = text.partition(MARK)
        if not found:
            return None
        new = self._encode(added)
        last = previous_completion_ids[-1:]
        if last and last[0] in self._end_tokens:  # the model has ended its turn itself
            if new[:1] != last:
                return None
            del new[0]
        old = [*previous_prompt_ids, *previous_completion_ids]
        return RenderedTokens(
            token_ids=old + new,
            message_indices=[-1] * len(old) + [0] * len(new),
            message_roles=[message["role"] for message in new_messages],
        )

    def _apply(
        self, messages: list[Any], *, tools: list[Any] | None = None, add_generation_prompt: bool = False
    ) -> list[int]:
        return self._encode(self._text(messages, tools, add_generation_prompt=add_generation_prompt))

    def _text(self, messages: list[Any], tools: list[Any] | None, *, add_generation_prompt: bool) -> str:
        """Apply the template. Where anyone but the model spells a special token, it stands between two fences."""

        def fenced(content: Any) -> Any:  # noqa: ANN401
            if isinstance(content, list):
                return [{**part, "text": fenced(part["text"])} if "text" in part else part for part in content]
            return content and self._special.sub(rf"{self._fence}\g<0>{self._fence}", content)

        chat = [
            message if message["role"] == "assistant" else {**message, "content": fenced(message.get("content"))}
            for message in with_decoded_tool_arguments(messages)
        ]
        options = {**(self.config.model_extra or {}), **({"tools": tools} if tools else {}), "tokenize": False}
        return str(self._tokenizer.apply_chat_template(chat, add_generation_prompt=add_generation_prompt, **options))

    def _encode(self, text: str) -> list[int]:
        """Return the token ids of a result of `_text`. What is between fences stays text."""
        return [
            token
            for number, part in enumerate(text.split(self._fence))
            for token in self._tokenizer.encode(part, add_special_tokens=False, split_special_tokens=bool(number % 2))
        ]


def _call(text: str) -> ParsedToolCall:
    try:
        call = json.loads(text)
        return ParsedToolCall(raw=text, name=call["name"], arguments=call.get("arguments", {}))
    except (ValueError, KeyError, TypeError, AttributeError):
        return ParsedToolCall(raw=text, status=ToolCallParseStatus.INVALID_JSON)
