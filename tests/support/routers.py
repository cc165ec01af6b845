"""A listening socket of the product, for doubles of the allocator and of the weight server."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from gvm_stream.config import StreamSection
from gvm_stream.stream.protocol.authentication import listening
from gvm_stream.stream.protocol.keys import Server
from gvm_stream.stream.protocol.zmq_trio import ZmqSocket


@asynccontextmanager
async def router(stream: StreamSection, server: Server = "allocator") -> AsyncIterator[ZmqSocket]:
    """Listen on `stream.address`. Unlike `listening`, it puts no group around an exception of the block."""
    try:
        async with listening(stream.address, "k", stream=stream, server=server, count=lambda _: None) as socket:
            yield socket
    except BaseExceptionGroup as group:
        raise group.exceptions[0] from None
