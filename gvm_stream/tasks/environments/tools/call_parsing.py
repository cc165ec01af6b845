"""Renders messages, reads tool calls from sampled tokens and appends their results, in the model's own format."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from gvm_stream.config import Config
from gvm_stream.dependencies.installed import install_advice
from gvm_stream.errors import ConfigError
from gvm_stream.models.tokens import load_tokenizer, response_decoder
from gvm_stream.tasks.environments.start import setup_of
from gvm_stream.tasks.environments.tools.functions import Schema
from gvm_stream.tasks.environments.tools.loop import ChatMessage


class ToolSyntax:
    def __init__(self, config: Config, schemas: Sequence[Schema] = ()) -> None:
        """`schemas` are the tools of calls that name none. Raise ConfigError if there is no renderer for the model."""
        self.tokenizer = load_tokenizer(config.model.source, chat_template=config.data.chat_template)
        try:
            from gvm_stream.tasks.environments.renderers import make_renderer, renderer_of
        except ImportError as error:
            advice = install_advice("agents")
            raise ConfigError(f"{config.environment.setting} needs the package {error.name}: {advice}") from error
        setup = setup_of(config)
        try:
            self._renderer = make_renderer(*renderer_of(setup))
        except Exception as error:  # renderers raise anything about settings and tokenizers that they do not expect
            reason = " ".join(str(error).split())
            raise ConfigError(
                f"environment.renderer = {setup.renderer} does not fit model.path = {config.model.path!r}: {reason}"
            ) from error
        self._schemas: list[Any] = list(schemas)
        self.stop_tokens = tuple(self._renderer.get_stop_token_ids())
        self._decode = response_decoder(self.tokenizer, (*self.stop_tokens, *setup.end_tokens))

    def render(self, messages: list[Any], tools: list[Any]) -> list[int]:
        return list(self._renderer.render_ids(messages, tools=tools or None, add_generation_prompt=True))

    def parse(self, prompt: list[int], turn: list[int], tools: Sequence[Schema] = ()) -> ChatMessage:
        """Return a turn as a message in the form of transformers. As in TRL, one with a malformed call is text,
        and so is one with a call if there are no tools."""
        as_text = {"role": "assistant", "content": self._decode(turn)}
        tools = [*tools] or self._schemas
        try:
            parsed = self._renderer.parse_response(turn, tools=tools or None, prompt_ids=prompt)
        except Exception:  # a model may write anything, such as JSON that is nested too deeply
            return as_text
        calls = [{"name": call.name, "arguments": call.arguments} for call in parsed.tool_calls]
        if not all(tools and isinstance(call["name"], str) and isinstance(call["arguments"], dict) for call in calls):
            return as_text
        message: ChatMessage = {"role": "assistant", "content": parsed.content or ""}
        if parsed.reasoning_content:
            message["reasoning_content"] = parsed.reasoning_content
        if calls:
            message["tool_calls"] = [{"type": "function", "function": call} for call in calls]
        return message

    def next_prompt(
        self, prompt: list[int], turn: list[int], results: list[Any], tools: Sequence[Schema] = ()
    ) -> list[int] | None:
        """Return the tokens so far with the results of the turn's calls, or None if the turn cannot be continued."""
        options: dict[str, Any] = {"tools": [*tools] or self._schemas or None}
        without_ids = all(result["role"] == "tool" and "tool_call_id" not in result for result in results)
        if without_ids and getattr(self._renderer, "supports_previous_tool_call_ids", False):
            # These are in the order of the calls. The renderer sorts several results by id, and declines them without.
            results = [{**result, "tool_call_id": f"call_{number}"} for number, result in enumerate(results)]
            options["previous_tool_call_ids"] = [result["tool_call_id"] for result in results]
        rendered = self._renderer.bridge_to_next_turn(prompt, turn, results, **options)
        return None if rendered is None else list(rendered.token_ids)
