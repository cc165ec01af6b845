"""`gvm-stream status`: ask the allocator for the state of its run and print it."""

from __future__ import annotations

import os
import socket
from functools import partial

import trio

from gvm_stream.common.processes.event_loop import run_process
from gvm_stream.config import StreamSection
from gvm_stream.errors import StreamError
from gvm_stream.stream.protocol.link import Link, open_link
from gvm_stream.stream.protocol.messages import Status

PATIENCE_S = 5.0
"""Seconds after which an allocator that has not answered is considered absent or stuck."""


def fetch_status(stream: StreamSection, run: str = "") -> Status:
    """Ask the allocator once and return its status. Raise StreamError as `ask` does."""
    answers: list[Status] = []
    run_process(partial(_fetch, stream, run, answers))
    return answers[0]


async def _fetch(stream: StreamSection, run: str, answers: list[Status]) -> None:
    async with open_link(
        stream, role="observer", name=observer("status"), shared_config={}, timeout_s=PATIENCE_S
    ) as link:
        answers.append(await ask(link, stream.address, run))


async def ask(link: Link, address: str, run: str = "") -> Status:
    """Return the status that the allocator sends over an observer's link. Raise StreamError if it does not answer
    within `PATIENCE_S`, or if `run` is given and its run has another name."""
    with trio.move_on_after(PATIENCE_S):
        status = await link.status()
        if run and status.run != run:
            raise StreamError(f'the allocator at {address} is that of the run "{status.run}", not of "{run}"')
        return status
    raise StreamError(f"the allocator at {address} has not said how the run is within {PATIENCE_S:g} s")


def observer(command: str) -> str:
    """Return a name for this process that is unique, because several people may watch the same run."""
    return f"{command}-{socket.gethostname()}-{os.getpid()}"
