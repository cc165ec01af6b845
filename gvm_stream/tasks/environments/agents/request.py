"""Reads a request for chat completions. Each of its fields is honoured, refused, or named as having no effect."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Annotated, Any

import msgspec

from gvm_stream.tasks.environments.tools.loop import ChatMessage

Positive = Annotated[int, msgspec.Meta(ge=1)]
NEUTRAL: dict[str, list[object]] = {
    **{name: [0] for name in ("frequency_penalty", "presence_penalty", "logprobs", "top_logprobs", "store")},
    **{name: [1] for name in ("n", "repetition_penalty", "parallel_tool_calls")},
    "tool_choice": ["auto"],
    "response_format": [{"type": "text"}],
    "modalities": [["text"]],
}
"""Values that ask for what happens anyway."""
CONSTRAINTS = ("tool_choice", "response_format", "strict")
REFUSED = {"functions": "tools", "function_call": "tool_choice", "audio": "text only"}
ROLES = {"developer": "system"}


class InvalidRequest(Exception):
    """A request cannot be served. The agent gets the text with status 400."""


class TurnLimits(msgspec.Struct, kw_only=True):
    """The fields that end a turn."""

    max_tokens: Positive | None = None
    max_completion_tokens: Positive | None = None
    stop: str | list[str] | None = None

    @property
    def limit(self) -> int | None:
        return self.max_completion_tokens or self.max_tokens

    @property
    def stops(self) -> list[str]:
        return list(filter(None, [self.stop] if isinstance(self.stop, str) else self.stop or ()))


class ChatBody(TurnLimits, kw_only=True):
    """The fields that are honoured. Any `model` is the one in training."""

    messages: Annotated[list[ChatMessage], msgspec.Meta(min_length=1)]
    model: str = ""
    tools: list[dict[str, Any]] = []
    tool_choice: Any = "auto"
    parallel_tool_calls: bool = True
    n: Annotated[int, msgspec.Meta(ge=1, le=128)] = 1
    stream: bool = False
    stream_options: dict[str, Any] = {}
    return_token_ids: bool = False


def read_request(content: bytes) -> tuple[ChatBody, dict[str, Any]]:
    """Return a request with messages in the form of transformers, and its other fields. Raise InvalidRequest."""
    try:
        given = {name: one for name, one in msgspec.json.decode(content, type=dict).items() if one is not None}
        body = msgspec.convert(given, ChatBody)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise InvalidRequest(f"the request cannot be read: {error}") from error
    for name in given.keys() & REFUSED:
        raise InvalidRequest(f"the field {name} is not supported; expected {REFUSED[name]}")
    if not all(isinstance(tool.get("function"), dict) and tool["function"].get("name") for tool in body.tools):
        raise InvalidRequest(
            'a member of tools is no function; expected {"type": "function", "function": {"name": ...}}'
        )
    try:
        body.messages = _with_tool_names([_message(one) for one in body.messages])
    except (KeyError, TypeError, AttributeError) as error:
        raise InvalidRequest(f"a message or its tool call is malformed: {error!r}") from error
    others = {name: one for name, one in given.items() if name not in ChatBody.__struct_fields__}
    if body.tool_choice != "none":
        others["tool_choice"] = body.tool_choice
    if any(tool["function"].get("strict") for tool in body.tools):
        others["strict"] = True
    return body, others


def without_effect(fields: Mapping[str, object], sampling: Mapping[str, object]) -> Iterator[tuple[str, str]]:
    """Yield the name of each field that asks for something else than what happens, with a sentence that says so."""
    for name, value in fields.items():
        if name in TurnLimits.__struct_fields__ or value in (None, {}, [], sampling.get(name), *NEUTRAL.get(name, ())):
            continue
        reason = "it is not supported in training"
        if name in sampling:
            reason = f"the run samples with sampling.{name}, or with the settings of [eval]"
        elif name in CONSTRAINTS:
            reason = "sampling is not constrained, so the prompt has to ask for the form"
        yield name, f"the field {name[:60]} of a request to the model has no effect: {reason}"


def _message(given: ChatMessage) -> ChatMessage:
    message = {name: value for name, value in given.items() if value not in (None, [])}
    message |= {"role": ROLES.get(given["role"], given["role"]), "content": _text(given.get("content"))}
    if calls := given.get("tool_calls"):
        message["tool_calls"] = [{**call, "function": _function(call["function"])} for call in calls]
    return message


def _text(content: object) -> str:
    if isinstance(content, str | None):
        return content or ""
    if not isinstance(content, list):
        raise InvalidRequest(f"the content of a message is of type {type(content).__name__}; expected text")
    for kind in {part["type"] for part in content} - {"text"}:
        raise InvalidRequest(f"a message has content of type {kind}, which cannot be passed on; expected text")
    return "\n".join(part["text"] for part in content)


def _function(call: Mapping[str, Any]) -> dict[str, Any]:
    arguments: Any = call.get("arguments") or {}
    with suppress(ValueError, TypeError, RecursionError):
        arguments = json.loads(arguments)
    return {"name": call["name"], "arguments": arguments}


def _with_tool_names(messages: list[ChatMessage]) -> list[ChatMessage]:
    """Some templates show the name of a tool with its result, which OpenAI's form leaves out."""
    names: dict[object, str] = {}
    for message in messages:
        names |= {call["id"]: call["function"]["name"] for call in message.get("tool_calls", ()) if call.get("id")}
        if name := names.get(message.get("tool_call_id")):
            message.setdefault("name", name)
    return messages
