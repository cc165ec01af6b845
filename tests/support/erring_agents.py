"""An agent and a tool for the model of `tool_model.py`, which some replies and an outage make fail."""

import asyncio
import os
from pathlib import Path

DOWN = "GVM_TEST_DOWN"
"""Variable with the path of a file. While that exists, the service is down."""


async def agent(row, client):
    """The reply to "@" is "@1" or "@2". The second makes the agent fail in the way that the row names."""
    messages = [{"role": "user", "content": "@"}]
    text = (
        (await client.chat.completions.create(model="any", messages=messages, max_tokens=1)).choices[0].message.content
    )
    if Path(os.environ[DOWN]).exists():  # noqa: ASYNC240
        raise RuntimeError("the service is down")
    way = row["way"]
    if text == "@1":
        return 1
    if way == "crash":
        os._exit(1)
    return int(text) if way == "raise" else None


async def act(way: str) -> int:
    """Act.

    Args:
        way: How.
    """
    if way == "hang":
        await asyncio.Event().wait()
    if way == "crash":
        os._exit(1)
    return 7
