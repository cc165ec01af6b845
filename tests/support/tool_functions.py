"""Tools that behave and misbehave."""

import asyncio
import os
import signal
import sys
import time

BARRIER = asyncio.Barrier(2)


def act(way: str) -> object:
    """Act.

    Args:
        way: How.
    """
    sys.stdout.write("a tool may print\n")
    signal.signal(signal.SIGALRM, signal.SIG_IGN)  # works in the main thread only
    asyncio.run(asyncio.sleep(0))  # works outside an event loop only
    if way == "exit":
        sys.exit("bye")
    if way == "crash":
        os._exit(1)
    time.sleep(600 * (way == "hang"))
    return {"well": 7, "long": "x" * 10**7, "control": "<end>", "picture": [{"type": "image", "image": ""}]}[way]


async def meet() -> str:
    """Wait for another call."""
    await BARRIER.wait()
    return "met"


def no_docstring(x: int) -> None:
    pass


def no_hint(x):
    """Do nothing.

    Args:
        x: Anything.
    """
