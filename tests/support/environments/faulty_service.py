"""A service with faults, and rewards, a tool and an agent that depend on it. A file counts its calls."""

import asyncio
import os

PROMPTS = ["a W", "b W", "c W", "d W", "e W", "hang H", "raise R", "endless @"]
"""Their last characters are for `tool_model.NEXT`."""


def is_down():
    first, last, file = os.environ["SERVICE_DOWN"].split(" ", 2)
    with open(file, "ab", buffering=0) as calls:
        calls.write(b".")
        return int(first) <= calls.tell() <= int(last)


async def service(prompt):
    if is_down():
        raise ConnectionRefusedError("the service is down")
    await asyncio.sleep(600 * ("hang" in prompt))
    if "raise" in prompt:
        raise KeyError("this request is bad")
    return -1.0


async def reward(prompt, response):
    return await service(prompt) if response and "@" not in response else 0.0


async def act(way: str) -> int:
    """Act.

    Args:
        way: How.
    """
    await service(way)
    return 7


def used_tool(response):
    return 0.0 if "@" in response or not response else -1.0 if response == "!" else -2.0


async def agent(row, client):
    reply = await client.chat.completions.create(model="any", messages=[{"role": "user", "content": row["prompt"]}])
    return None if reply.choices[0].finish_reason == "length" else await service(row["prompt"])
