"""The trio event loop of a process: unwrapping of exception groups, background tasks, and signals."""

from __future__ import annotations

import os
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TypeVar

import trio

from gvm_stream.errors import GvmStreamError

T = TypeVar("T")


def run_process(main: Callable[[], Awaitable[T]]) -> T:
    """Run a trio main function and return its result. If it raises an exception group that contains only gvm-stream's
    own errors, raise the first of them. Ctrl-C comes out as KeyboardInterrupt, whatever else it has caused."""
    try:
        return trio.run(main)
    except BaseExceptionGroup as group:
        if group.subgroup(KeyboardInterrupt):
            raise KeyboardInterrupt from None
        ours = leaf_error(group)
        if ours is None:
            raise
        raise ours from ours.__cause__ or group


def leaf_error(group: BaseExceptionGroup[BaseException]) -> GvmStreamError | None:
    """Return the first of gvm-stream's own errors in a group, or None if the group also contains other errors."""
    _, rest = group.split((GvmStreamError, trio.Cancelled))
    if rest is not None:
        return None
    found: BaseException = group
    while isinstance(found, BaseExceptionGroup):
        found = found.exceptions[0]
    return found if isinstance(found, GvmStreamError) else None


@asynccontextmanager
async def meanwhile(manager: AbstractAsyncContextManager[T]) -> AsyncIterator[Callable[[], Awaitable[T]]]:
    """Enter `manager` in another task while the block runs, and give an async function that waits for its value. At the
    end of the block, that task is cancelled."""
    sender, receiver = trio.open_memory_channel[T](1)

    async def hold() -> None:
        async with manager as value:
            await sender.send(value)
            await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(hold)
        yield receiver.receive
        nursery.cancel_scope.cancel()


async def set_on_signal(
    event: trio.Event,
    scope: trio.CancelScope | None = None,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Set `event` on the first SIGINT or SIGTERM, and on the second cancel `scope`, or else end the process."""
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        task_status.started()
        async for number in signals:
            if event.is_set() and scope:
                scope.cancel()
            elif event.is_set():
                signal.signal(number, signal.SIG_DFL)
                os.kill(os.getpid(), number)
            event.set()
