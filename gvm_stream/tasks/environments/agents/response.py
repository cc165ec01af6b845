"""Writes the model's turns as a chat completion of OpenAI, or as its stream of events."""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Iterator, Sequence
from typing import Any

from gvm_stream.tasks.environments.agents.request import ChatBody
from gvm_stream.tasks.environments.messages import TurnCompletion, encodable
from gvm_stream.tasks.environments.tools.loop import ChatMessage

CALL_ID_CHARACTERS = 9
"""Length of the id of a tool call. Mistral's templates take no other."""


def response_body(body: ChatBody, prompt: Sequence[int], turns: Sequence[tuple[ChatMessage, TurnCompletion]]) -> bytes:
    choices = [{"index": index, **_choice(body, *turn)} for index, turn in enumerate(turns)]
    sampled = sum(len(turn.sampled) for _, turn in turns)
    usage = {"prompt_tokens": len(prompt), "completion_tokens": sampled, "total_tokens": len(prompt) + sampled}
    head = {"id": f"chatcmpl-{secrets.token_hex(12)}", "created": int(time.time()), "model": body.model}
    if body.return_token_ids:
        head["prompt_token_ids"] = prompt
    if not body.stream:
        return json.dumps({**head, "object": "chat.completion", "choices": choices, "usage": usage}).encode()
    chunks: list[dict[str, Any]] = [{"choices": [delta]} for choice in choices for delta in _deltas(choice)]
    if body.stream_options.get("include_usage"):
        chunks.append({"choices": [], "usage": usage})
    events = [json.dumps({**head, "object": "chat.completion.chunk", **chunk}) for chunk in chunks]
    return "".join(f"data: {event}\n\n" for event in (*events, "[DONE]")).encode()


def _choice(body: ChatBody, message: ChatMessage, turn: TurnCompletion) -> dict[str, Any]:
    if calls := [_call(**call["function"]) for call in message.get("tool_calls", ())]:
        message = {**message, "content": message["content"] or None, "tool_calls": calls}
    finish = "length" if turn.truncated else "tool_calls" if calls else "stop"
    ids = {"token_ids": turn.sampled} if body.return_token_ids else {}
    return {"message": message, "finish_reason": finish, "logprobs": None, **ids}


def _call(name: str, arguments: object) -> dict[str, Any]:
    function = {"name": encodable(name), "arguments": encodable(json.dumps(arguments, ensure_ascii=False))}
    return {"id": secrets.token_hex()[:CALL_ID_CHARACTERS], "type": "function", "function": function}


def _deltas(choice: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the text, each tool call, and the end of a turn."""
    message, going_on = dict(choice["message"]), {"index": choice["index"], "finish_reason": None}
    calls = message.pop("tool_calls", ())
    yield {**going_on, "delta": message}
    for index, call in enumerate(calls):
        yield {**going_on, "delta": {"tool_calls": [{"index": index, **call}]}}
    yield {name: value for name, value in choice.items() if name != "message"} | {"delta": {}}
