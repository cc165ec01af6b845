"""A renderer for models that the library `renderers` does not know: it goes by their chat template.

The library's own fallback renders the whole conversation anew for every turn, which may change tokens that the model
has sampled, and it knows no tools. This one keeps the tokens and adds the new messages only, and it understands calls
that are written as <tool_call>{"name": ..., "arguments": {...}}</tool_call>.
"""

from __future__ import annotations

import json
import re
from dataclasses import replace
from typing import Any

from renderers.base import ParsedResponse, ParsedToolCall, RenderedTokens, ToolCallParseStatus
from renderers.configs import DefaultRendererConfig
from renderers.default import DefaultRenderer

from gvm_stream.models.tokens import MARK as MARK
from gvm_stream.models.tokens import end_of_turn, framing_tokens

END_TOKENS = "end_token_ids"
"""Setting of the renderer with the end tokens that the files of the model name."""
CALL = re.compile(r"<tool_call>(.*?)</tool_call>", re.DOTALL)


class _KeepingTags:
    """A tokenizer that does not count tags such as <tool_call> among its special tokens, which the library takes out
    of every response."""

    def __init__(self, tokenizer: Any, end_tokens: list[int]) -> None:  # noqa: ANN401
        self._tokenizer = tokenizer
        self.all_special_tokens = tokenizer.convert_ids_to_tokens(sorted(framing_tokens(tokenizer, end_tokens)))

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401
        return getattr(self._tokenizer, name)


class ChatTemplateRenderer(DefaultRenderer):
    config_class = DefaultRendererConfig
    supports_tools = True

    def __init__(self, tokenizer: Any, config: DefaultRendererConfig | None = None) -> None:  # noqa: ANN401
        options = (config and config.model_extra) or {}
        named = (tokenizer.eos_token_id, *options.get(END_TOKENS, ()), end_of_turn(tokenizer, options))
        self._end_tokens = [token for token in dict.fromkeys(named) if token is not None]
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
            options = {**(self.config.model_extra or {}), "tools": tools, "tokenize": False}
            text = self._tokenizer.apply_chat_template([*before, *new_messages], add_generation_prompt=True, **options)
        except Exception:  # a template may raise anything about messages that it does not expect
            return None
        _, found, added = text.partition(MARK)
        if not found:
            return None
        new = list(self._tokenizer.encode(added, add_special_tokens=False))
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


def _call(text: str) -> ParsedToolCall:
    try:
        call = json.loads(text)
        return ParsedToolCall(raw=text, name=call["name"], arguments=call.get("arguments", {}))
    except (ValueError, KeyError, TypeError, AttributeError):
        return ParsedToolCall(raw=text, status=ToolCallParseStatus.INVALID_JSON)
