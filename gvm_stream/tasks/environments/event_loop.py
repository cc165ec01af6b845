"""The event loop of a worker, which shows the producer whose code it is running.

All rollouts share the loop, so one that blocks or crashes it stops the others too. The producer reads the cause from
shared memory, which works even if the worker holds the interpreter's lock or is dead.
"""

from __future__ import annotations

import asyncio
import mmap
import signal
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from contextvars import Context, ContextVar
from typing import Any

NOBODY = -1
ROLLOUT = ContextVar("rollout", default=NOBODY)
"""Number of the rollout that has started the current task."""
INTERRUPT = signal.SIGUSR1
THREADS = 1024
"""Largest number of threads of `asyncio.to_thread`. With the default, a few calls that hang would hold up all."""


class LoopState:
    """The rollout whose callback is running, and the number of callbacks so far."""

    BYTES = 16

    def __init__(self, path: str = "") -> None:
        """Processes that name the same file share the state."""
        with open(path, "r+b") if path else nullcontext() as file:
            self._values = memoryview(mmap.mmap(file.fileno() if file else -1, self.BYTES)).cast("q")
        self.enter(NOBODY)

    @property
    def rollout(self) -> int:
        return self._values[0]

    @property
    def steps(self) -> int:
        return self._values[1]

    def enter(self, rollout: int) -> None:
        self._values[0] = rollout
        self._values[1] += 1


class WatchedLoop(asyncio.SelectorEventLoop):
    def __init__(self, state: LoopState) -> None:
        super().__init__()
        self._shared = state
        self.set_default_executor(ThreadPoolExecutor(THREADS))

    def call_soon(
        self, callback: Callable[..., object], *args: object, context: Context | None = None
    ) -> asyncio.Handle:
        return super().call_soon(self._watched, callback, args, context=context)

    def _watched(self, callback: Callable[..., object], args: tuple[Any, ...]) -> None:
        self._shared.enter(ROLLOUT.get())
        try:
            with suppress(SystemExit):  # it stays the exception of its task
                callback(*args)
        finally:
            self._shared.enter(NOBODY)


def cancel_blocking_code(*_: object) -> None:
    """Handle `INTERRUPT`, which the producer sends when the loop has stood still for `environment.timeout_s`."""
    if ROLLOUT.get() != NOBODY:
        raise asyncio.CancelledError
