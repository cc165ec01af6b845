"""The loop of turns and tool calls, as in TRL. It runs under trio and under asyncio."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from itertools import count
from typing import Any

from gvm_stream.tasks.environments.tools.results import error_text

ChatMessage = dict[str, Any]


async def tool_loop(
    generate: Callable[[list[ChatMessage]], Awaitable[tuple[ChatMessage, bool] | None]],
    call: Callable[[str, dict[str, Any]], Awaitable[str]],
    names: Collection[str],
    max_iterations: int = 0,
) -> list[ChatMessage]:
    """Return the messages that follow the prompt, in the form of transformers.

    `generate` gets the results since the last turn. It returns the next turn and whether that is truncated, or None if
    the results do not fit. `call` returns the result of one of the tools `names`. `max_iterations` is the largest
    number of turns whose calls are made, or 0 for any.
    """
    messages: list[ChatMessage] = []
    results: list[ChatMessage] = []
    for iteration in count():
        if not (generated := await generate(results)):
            break
        turn, truncated = generated
        messages, results = [*messages, *results, turn], []
        if truncated or not turn.get("tool_calls") or 0 < max_iterations <= iteration:
            break
        for one in turn["tool_calls"]:
            name, arguments = one["function"]["name"], one["function"]["arguments"]
            content = await call(name, arguments) if name in names else error_text(f"Tool {name} not found.")
            results.append({"role": "tool", "name": name, "content": content})
    return messages
