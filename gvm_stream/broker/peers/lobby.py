"""Answers the processes that say hello while the allocator prepares its prompts, which may take many minutes."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

import trio

from gvm_stream.errors import GvmStreamError, WireError
from gvm_stream.stream.metrics.health import PATIENCE_S
from gvm_stream.stream.protocol.codec import decode_to_allocator, encode
from gvm_stream.stream.protocol.messages import Alive, Hello, Refused
from gvm_stream.stream.protocol.zmq_trio import ZmqSocket

T = TypeVar("T")

MAX_WAITING = 4096
"""Greatest number of hellos that are kept. Further processes join when they repeat theirs."""


class Lobby:
    def __init__(self, socket: ZmqSocket) -> None:
        self._socket = socket
        self.hellos: dict[bytes, Hello] = {}
        """The newest hello of each process, for the broker. Peers repeat their other messages."""

    async def during(self, work: Callable[[], T]) -> T:
        """Call `work` in a thread, and meanwhile tell the peers that the allocator is alive."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._answer)
            try:
                return await trio.to_thread.run_sync(work)
            except GvmStreamError as error:
                failure = error
            finally:
                nursery.cancel_scope.cancel()
        raise failure  # outside the nursery, which would wrap it in a group

    def refuse_all(self, reason: str) -> None:
        self._socket.try_send_all([identity, encode(Refused(reason=reason))] for identity in self.hellos)

    async def _answer(self) -> None:
        with trio.move_on_after(PATIENCE_S) as scope:
            while True:
                for identity, content in await self._socket.recv_requests(1):
                    with suppress(WireError):
                        if isinstance(hello := decode_to_allocator(content), Hello) and len(self.hellos) < MAX_WAITING:
                            self.hellos[identity] = hello
                        alive = Alive(waiting_for="its prompts", seconds_left=scope.deadline - trio.current_time())
                        self._socket.try_send([identity, encode(alive)])
