"""Starts processes beside the learner that hand out its weights. Such a process prints `READY` once it listens, and
ends when its standard input is closed."""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import msgspec
import trio

from gvm_stream.common.processes.event_loop import run_process
from gvm_stream.common.processes.logs import set_up_logging
from gvm_stream.common.processes.program import module_command
from gvm_stream.config import StreamSection
from gvm_stream.errors import GvmStreamError, StreamError
from gvm_stream.stream.protocol.authentication import listening
from gvm_stream.stream.protocol.zmq_trio import ZmqSocket

log = logging.getLogger(__name__)

READY = "ready"
RESTART_S = 1.0
"""Seconds between the end of such a process and its next start."""


@contextmanager
def sidecar(module: str, *arguments: str) -> Iterator[None]:
    """Run `python -m MODULE ARGUMENTS` for as long as the `with` block runs, and start it again if it ends. Raise
    `StreamError` with the error message of the process if it cannot start the first time."""
    command, closed = [*module_command(module), *arguments], threading.Event()
    read_end, held = os.pipe()

    def start() -> subprocess.Popen[str]:
        process = subprocess.Popen(command, stdin=read_end, stdout=subprocess.PIPE, text=True)
        assert process.stdout is not None
        if (first := process.stdout.readline().strip()) != READY:
            process.communicate()
            raise StreamError(first or f"{module} ended at once")
        return process

    def keep(process: subprocess.Popen[str]) -> None:
        process.communicate()
        while not closed.wait(RESTART_S):
            log.warning("%s has ended and is restarted", module)
            try:
                start().communicate()
            except (StreamError, OSError) as error:
                log.error("%s", error)

    with open(read_end, "rb"), ThreadPoolExecutor(1, "sidecar") as thread, open(held, "wb"):
        try:
            thread.submit(keep, start())
            yield
        finally:
            closed.set()


def run_sidecar(
    name: str, address: str, key: str, stream: StreamSection, serve: Callable[[ZmqSocket], Awaitable[None]]
) -> int:
    """Run the process that `sidecar` starts: call `serve` with a socket that listens on `address` (configured as `key`)
    until standard input is closed. Return the exit status."""
    set_up_logging(name, "learner")
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the learner, which still needs this process
    # Requests are small, so a larger message cannot be one.
    stream = msgspec.structs.replace(stream, max_message_mib=1)
    try:
        run_process(partial(_serve, address, key, stream, serve))
    except GvmStreamError as error:
        sys.stdout.write(f"{error}\n")
        return error.exit_status
    return 0


async def _serve(address: str, key: str, stream: StreamSection, serve: Callable[[ZmqSocket], Awaitable[None]]) -> None:
    # Refusals are only logged, as these processes have no metrics.
    async with listening(address, key, stream=stream, server="learner", count=lambda reason: None) as socket:
        sys.stdout.write(f"{READY}\n")
        sys.stdout.flush()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve, socket)
            async with trio.lowlevel.FdStream(os.dup(0)) as stdin:
                while await stdin.receive_some():
                    pass
            nursery.cancel_scope.cancel()
