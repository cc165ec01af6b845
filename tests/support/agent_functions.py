"""Agents for the model of `tool_model.py`. They assert what they get, so only a right reply earns a reward."""

import asyncio
import ctypes
import os
import random
import re
import sqlite3
import sys
from unittest.mock import patch

import openai
import pytest
from openai.resources.chat import AsyncCompletions

TOOLS = [{"type": "function", "function": {"name": "act", "parameters": {"type": "object"}}}]
DATABASE = sqlite3.connect(":memory:")  # works in the thread of its import only
KEYS = []
asyncio.run(asyncio.sleep(0))  # works outside an event loop only


async def agent(row, client):
    return await globals()[row["way"]](client, *row.get("args", ()))


def user(text):
    return {"role": "user", "content": text}


async def ask(client, chat, **fields):
    messages = [user(chat)] if isinstance(chat, str) else chat
    return (await client.chat.completions.create(model="any", messages=messages, **fields)).choices[0]


async def calls_tools(client):
    first = await ask(client, "T", tools=TOOLS)
    one, other = first.message.tool_calls
    assert (first.finish_reason, one.function.arguments, one.id != other.id) == ("tool_calls", '{"way": "well"}', True)
    seven = DATABASE.execute("select '7'").fetchone()[0]
    results = [{"role": "tool", "tool_call_id": call.id, "content": seven} for call in (one, other)]
    last = await ask(client, [user("T"), first.message, *results], tools=TOOLS)
    return {"reward": last.message.content == "!", "calls": 2}


async def calls_one_tool(client):
    first = (await ask(client, "T", tools=TOOLS, parallel_tool_calls=False)).message
    result = {"role": "tool", "tool_call_id": first.tool_calls[0].id, "content": "7"}
    return (await ask(client, [user("T"), first, result], tools=TOOLS)).message.content == "!"


async def streams(client):
    fields = {"model": "any", "messages": [user("T")], "tools": TOOLS, "stream_options": {"include_usage": True}}
    state = openai.lib.streaming.chat.ChatCompletionStreamState()
    async for chunk in await client.chat.completions.create(stream=True, **fields):
        state.handle_chunk(chunk)
    whole = state.get_final_completion()
    assert [call.function.name for call in whole.choices[0].message.tool_calls] == ["act", "act"]
    return (whole.choices[0].finish_reason, whole.usage.completion_tokens) == ("tool_calls", 2)


async def sets_fields(client):
    short = await ask(client, "@", max_completion_tokens=3, temperature=0.1, seed=1, top_p=1, presence_penalty=0)
    assert (len(short.message.content), short.finish_reason) == (6, "length")
    assert len((await ask(client, "T", tools=TOOLS, parallel_tool_calls=False, seed=2)).message.tool_calls) == 1
    assert "<tool_call>" in (await ask(client, "W", tools=TOOLS, tool_choice="none")).message.content
    for fields in ({"max_tokens": 0}, {"stop": 1}, {"functions": [{}]}, {"tools": [{"type": "web_search"}]}):
        with pytest.raises(openai.BadRequestError, match=next(iter(fields))):
            await ask(client, "7", **fields)
    with pytest.raises(openai.BadRequestError, match="image_url"):
        await ask(client, [user([{"type": "image_url", "image_url": {"url": "data:,"}}])])
    with pytest.raises(openai.NotFoundError, match="expected chat completions"):
        await client.responses.create(model="any", input="7")
    with openai.OpenAI(base_url=client.base_url, api_key=client.api_key) as blocking:
        return len(blocking.chat.completions.create(model="any", messages=[user("@")], n=3, max_tokens=1).choices) == 3


async def uses_its_client_otherwise(client):
    async def prompt(messages, through=client, **fields):
        create, extra = through.chat.completions.with_raw_response.create, {"return_token_ids": True}
        return (await create(model="any", messages=messages, extra_body=extra, **fields)).parse().prompt_token_ids

    chat = [user("W"), (await ask(client, "W", tools=TOOLS)).message, {"role": "tool", "content": "7"}]
    async with openai.AsyncOpenAI(base_url=client.base_url, api_key=client.api_key) as usual:
        expected = await prompt(chat, usual, tools=TOOLS)
    for messages in (chat, iter(chat), [{**chat[0], "name": openai.omit}, *chat[1:]]):
        assert await prompt(messages, tools=TOOLS) == expected
    with pytest.raises(openai.APITimeoutError):
        await ask(client, "@", max_tokens=30, timeout=1e-6)
    return (await asyncio.to_thread(asyncio.run, ask(client, "7"))).message.content == "!"


async def is_traced(client):
    def traced(self, **fields):
        seen.append(fields["messages"])
        return create(self, **fields)

    create, seen = AsyncCompletions.create, []
    with patch.object(AsyncCompletions, "create", traced):
        await ask(client, "7")
    return seen == [[user("7")]]


async def stops(client, stop):
    turn = await ask(client, "@", stop=stop, extra_body={"return_token_ids": True})
    return {"reward": 1, "response": turn.message.content, "columns": {"ids": turn.token_ids}}


async def edits(client):
    await ask(client, "#")
    await ask(client, [user("#"), {"role": "assistant", "content": "edited"}, user("7")])
    return 1


async def continues(client):
    await ask(client, [user("#"), (await ask(client, "#")).message, user("7")])
    return 1


async def wanders(client, seed):
    """Continue, branch and rewrite conversations, several at a time."""
    chance, chats, seen = random.Random(seed), [[]], []

    async def step():
        chat = [*chance.choice(chats)[chance.choice([0, 0, 1]) :], user(chance.choice("@#7"))]
        reply = await client.chat.completions.create(
            model="any", messages=chat, max_tokens=chance.randint(1, 4), extra_body={"return_token_ids": True}
        )
        seen.append((chat, reply.prompt_token_ids, reply.choices[0].token_ids))
        text = chance.choice([reply.choices[0].message.content] * 2 + ["rewritten"])
        chats.append([*chat, {"role": "assistant", "content": text}])

    for _ in range(4):
        await asyncio.gather(step(), step())
    return {"reward": 1, "columns": {"seen": seen}}


async def runs_out(client, then):
    while True:
        try:
            await asyncio.gather(ask(client, "@"), ask(client, "@"))
        except openai.BadRequestError as error:
            if then == "raise":
                raise
            if then == "return":
                return 0.25 * (error.code == "context_length_exceeded")


async def blames(client, name):
    await ask(client, "7")
    raise RuntimeError("of the agent") from ExceptionGroup(
        "of a task group", [KeyError(), type(name, (Exception,), {})()]
    )


async def keeps_its_key(client):
    KEYS.append(client.api_key)
    return await continues(client)


async def tries_other_keys(client):
    assert client.base_url.host == "127.0.0.1"
    for key in (KEYS[0], "guessed"):
        with pytest.raises(openai.AuthenticationError):
            await ask(client.with_options(api_key=key), "7")
    return await continues(client)


async def stands_by(client, _):
    for _ in range(3):
        await ask(client, "7")
        await asyncio.sleep(0.1)
    return 1


async def fails(client, how):
    async def leave():
        sys.exit("bye")

    if how == "silence":
        return 1
    await ask(client, "7" * (10**6 if how == "long prompt" else 1))
    if how == "exit":
        await asyncio.gather(leave())
    if how == "wait":
        await asyncio.Event().wait()
    if how == "block":
        re.match("(a+)+b", "a" * 99)
    if how == "ignore signals":
        DATABASE.execute("select 1")
        lock, library = ctypes.create_string_buffer(64), ctypes.CDLL(None)
        for _ in range(2):  # a deadlock in a library, which no signal ends
            library.pthread_mutex_lock(lock)
    if how == "crash":
        os._exit(1)
    return {"nan": float("nan"), "text": "7", "object": object()}[how]
