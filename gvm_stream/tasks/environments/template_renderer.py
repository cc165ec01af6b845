"""A renderer for models that the library `renderers` does not know: it goes by their chat template.

Rendering the whole conversation again for every turn may change tokens that the model has sampled. So this keeps the
tokens and adds the new messages only. It understands reasoning between <think> and </think>, and calls that are
written as <tool_call>{"name": ..., "arguments": {...}}</tool_call>.
"""

from __future__ import annotations

import json
import re
import uuid
from contextlib import suppress
from copy import deepcopy
from typing import Any, ClassVar

from pydantic import ConfigDict
from renderers import BaseRendererConfig, config_from_name, create_renderer
from renderers.base import ParsedResponse, ParsedToolCall, RenderedTokens, ToolCallParseStatus

from gvm_stream.models.tokens import MARK, end_of_turn, response_decoder

END_TOKENS = "end_token_ids"
"""Setting of the renderer with the end tokens that the files of the model name."""
OWN_SYNTAX = "qwen3"
"""The family whose calls `CALL` finds. With another `tool_parser`, the renderer of that family reads the turns."""
CALL = re.compile(r"<tool_call>(.*?)</tool_call>", re.DOTALL)
THINK, END_THINK = "<think>", "</think>"
PROMPT_END_TOKENS = 16
"""How many of a prompt's last tokens are searched for the beginning of the reasoning."""


class ChatTemplateConfig(BaseRendererConfig):
    """Takes `END_TOKENS`, `tool_parser`, and any variable of the template."""

    model_config = ConfigDict(extra="allow")
    _allow_opaque_template_kwargs: ClassVar[bool] = True  # also those in the sampling settings of an environment


class ChatTemplateRenderer:
    config_class = ChatTemplateConfig
    is_prefix_stable = False

    def __init__(self, tokenizer: Any, config: ChatTemplateConfig | None = None) -> None:  # noqa: ANN401
        self.config = config or ChatTemplateConfig()
        if self.config.thinking_retention is not None:
            raise ValueError(
                "the chat template decides which reasoning is kept; thinking_retention needs a family's name"
            )
        self._tokenizer = tokenizer
        self._variables = dict(self.config.model_extra or {})
        self._variables.pop("name", None)
        family = self._variables.pop("tool_parser", OWN_SYNTAX)
        self._family = None if family == OWN_SYNTAX else create_renderer(tokenizer, config_from_name(family))
        of_model = self._variables.pop(END_TOKENS, ())
        named = (tokenizer.eos_token_id, *of_model, end_of_turn(tokenizer, self._variables))
        self._end_tokens = [token for token in dict.fromkeys(named) if token is not None]
        self._decode = response_decoder(tokenizer, self._end_tokens)
        special = [re.escape(token.content) for token in tokenizer.added_tokens_decoder.values() if token.special]
        self._special = re.compile(f"(?:{'|'.join(special) or '(?!)'})+")
        self._fence = uuid.uuid4().hex

    def get_stop_token_ids(self) -> list[int]:
        return self._end_tokens

    def render_ids(
        self, messages: list[Any], *, tools: list[Any] | None = None, add_generation_prompt: bool = False
    ) -> list[int]:
        return self._encode(self._text(messages, tools, add_generation_prompt=add_generation_prompt))

    def render(
        self, messages: list[Any], *, tools: list[Any] | None = None, add_generation_prompt: bool = False
    ) -> RenderedTokens:
        """Return the tokens with the number of the message that each belongs to, or -1 for the generation prompt."""
        tokens = self.render_ids(messages, tools=tools, add_generation_prompt=add_generation_prompt)
        owners: list[int] = []
        for number in range(len(messages)):
            end = len(self.render_ids(messages[: number + 1], tools=tools))
            owners += [number] * (min(end, len(tokens)) - len(owners))
        return RenderedTokens(
            token_ids=tokens,
            message_indices=owners + [-1] * (len(tokens) - len(owners)),
            message_roles=[message["role"] for message in messages],
        )

    def parse_response(self, token_ids: list[int], **options: Any) -> ParsedResponse:  # noqa: ANN401
        """Return the parts of a turn. The `options` are `tools` and, unless verifiers 0.3 asks, `prompt_ids`."""
        if self._family is not None:
            return self._family.parse_response(
                [token for token in token_ids if token not in self._end_tokens], **options
            )
        reasoning, content = "", self._decode(token_ids)
        if self._begins_with_reasoning(content, options.get("prompt_ids")):
            reasoning, _, content = content.partition(END_THINK)
            if reasoning.lstrip().startswith(THINK):
                reasoning = reasoning.partition(THINK)[2]
        calls = [_call(text) for text in CALL.findall(content)]
        if calls:
            content = CALL.sub("", content).strip()
        return ParsedResponse(content=content, reasoning_content=reasoning or None, tool_calls=calls)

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

    def _begins_with_reasoning(self, text: str, prompt: list[int] | None) -> bool:
        if text.lstrip().startswith(THINK):
            return True
        if prompt is None:
            return END_THINK in text
        return bool(self._tokenizer.decode(prompt[-PROMPT_END_TOKENS:]).rstrip().endswith(THINK))

    def _text(self, messages: list[Any], tools: list[Any] | None, *, add_generation_prompt: bool) -> str:
        """Apply the template. Where anyone but the model spells a special token, it stands between two fences."""

        def fenced(content: Any) -> Any:  # noqa: ANN401
            if isinstance(content, list):
                return [{**part, "text": fenced(part["text"])} if "text" in part else part for part in content]
            return content and self._special.sub(rf"{self._fence}\g<0>{self._fence}", content)

        chat = [
            _with_decoded_arguments(message)
            if message["role"] == "assistant"
            else {**message, "content": fenced(message.get("content"))}
            for message in messages
        ]
        options = {**self._variables, **({"tools": tools} if tools else {}), "tokenize": False}
        return str(self._tokenizer.apply_chat_template(chat, add_generation_prompt=add_generation_prompt, **options))

    def _encode(self, text: str) -> list[int]:
        """Return the token ids of a result of `_text`. What is between fences stays text."""
        return [
            token
            for number, part in enumerate(text.split(self._fence))
            for token in self._tokenizer.encode(part, add_special_tokens=False, split_special_tokens=bool(number % 2))
        ]


def _with_decoded_arguments(message: dict[str, Any]) -> dict[str, Any]:
    """Return a copy in which the arguments of calls are dicts, as templates expect, and not OpenAI's JSON texts."""
    message = deepcopy(message)
    for call in message.get("tool_calls") or ():
        function = call.get("function", call)
        if isinstance(function.get("arguments"), str):
            with suppress(ValueError):
                function["arguments"] = json.loads(function["arguments"])
    return message


def _call(text: str) -> ParsedToolCall:
    try:
        call = json.loads(text)
        return ParsedToolCall(raw=text, name=call["name"], arguments=call.get("arguments", {}))
    except (ValueError, KeyError, TypeError, AttributeError):
        return ParsedToolCall(raw=text, status=ToolCallParseStatus.INVALID_JSON)
