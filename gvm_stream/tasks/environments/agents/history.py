"""Turns an agent's messages into prompts that continue the sampled tokens wherever its conversation continues.

Rendering a reply again may give other tokens than the model has sampled. So a request that repeats an earlier request
with its reply gets their tokens, and only its new messages are rendered. Any other is rendered as a whole. So is one
whose template rewrites the past at a new question, for example by dropping reasoning or moving the system message.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from gvm_stream.tasks.environments.agents.request import ChatBody, InvalidRequest
from gvm_stream.tasks.environments.tools.call_parsing import ToolSyntax
from gvm_stream.tasks.environments.tools.loop import ChatMessage


class Exchange(NamedTuple):
    request: ChatBody
    prompt: list[int]
    reply: ChatMessage
    tokens: list[int]

    @property
    def messages(self) -> list[ChatMessage]:
        return [*self.request.messages, self.reply]


class ChatHistory:
    """The requests of one rollout with their replies."""

    def __init__(self, syntax: ToolSyntax) -> None:
        self._syntax = syntax
        self._exchanges: list[Exchange] = []
        self._equal: tuple[list[int], list[int]] = [], []
        """The last continued prompt that spelled the same as its whole rendering, with that rendering."""

    def prompt(self, request: ChatBody, rendered: Sequence[int] = ()) -> list[int]:
        """Return the tokens that the model sees. The whole request may be `rendered` already. Raise InvalidRequest."""
        try:
            prompt = self._continued(request)
            if not prompt or request.messages[-1]["role"] != "tool":
                whole = list(rendered) or self._syntax.render(request.messages, request.tools)
                prompt = prompt if prompt and self._same_text(prompt, whole) else whole
        except Exception as error:  # a template may raise anything about messages that it does not expect
            raise InvalidRequest(f"the chat template cannot render the messages: {error}") from error
        if not prompt:
            raise InvalidRequest("the chat template renders the messages as an empty string")
        return prompt

    def add(self, request: ChatBody, prompt: list[int], tokens: list[int]) -> ChatMessage:
        """Return the message of a turn. It has tool calls only if the request allows them."""
        reply = self._syntax.parse(prompt, tokens, [] if request.tool_choice == "none" else request.tools)
        if "tool_calls" in reply and not request.parallel_tool_calls:
            reply = {**reply, "tool_calls": reply["tool_calls"][:1]}
        self._exchanges.append(Exchange(request, prompt, reply, tokens))
        return reply

    def completion(self) -> list[ChatMessage]:
        """Return the last conversation from its first sampled turn on, even if the agent has edited that turn."""
        last = self._exchanges[-1].messages
        starts = (len(one.request.messages) for one in self._exchanges if _begins(last[:-1], one.request.messages))
        return last[min(start for start in starts if last[start]["role"] == "assistant") :]

    def _same_text(self, prompt: list[int], whole: list[int]) -> bool:
        """Return whether two prompts spell the same. What an earlier call has compared is not decoded again."""
        pairs, decode = list(zip((prompt, whole), self._equal, strict=True)), self._syntax.tokenizer.decode
        known = all(new[: len(old)] == old for new, old in pairs)
        one, other = (new[len(old) * known :] for new, old in pairs)
        # Some tokenizers drop a space at the beginning, so the token before is decoded too.
        before = self._equal[0][-1:] * known
        if same := one == other or decode(before + one) == decode(before + other):
            self._equal = prompt, whole
        return bool(same)

    def _continued(self, request: ChatBody) -> list[int] | None:
        for earlier in reversed(self._exchanges):
            new = request.messages[len(earlier.messages) :]
            appends = new and all(one["role"] not in ("assistant", "system") for one in new)
            if appends and earlier.request.tools == request.tools and _begins(request.messages, earlier.messages):
                return self._syntax.next_prompt(earlier.prompt, earlier.tokens, new, request.tools)
        return None


def _begins(messages: Sequence[ChatMessage], first: Sequence[ChatMessage]) -> bool:
    return len(messages) >= len(first) and all(map(_same, messages, first))


def _same(message: ChatMessage, earlier: ChatMessage) -> bool:
    """Frameworks repeat a reply with fields of their own, and often without its reasoning."""
    if not message["role"] == earlier["role"] == "assistant":
        return message == earlier
    calls, before = ([call["function"] for call in one.get("tool_calls", ())] for one in (message, earlier))
    reasoning = message.get("reasoning_content") in (None, earlier.get("reasoning_content"))
    return reasoning and calls == before and message["content"] == earlier["content"]
