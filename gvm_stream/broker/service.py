"""Runs the broker behind a socket, with loops that read messages, that tell the broker the time, and that write and
send."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import trio

from gvm_stream.broker.broker import Broker
from gvm_stream.broker.storage.spool import Spool
from gvm_stream.broker.storage.writer import Writer
from gvm_stream.common.processes import timeline
from gvm_stream.errors import WireError
from gvm_stream.stream.protocol.codec import decode_to_allocator, encode
from gvm_stream.stream.protocol.image_server import ImageServer
from gvm_stream.stream.protocol.messages import ImageRequest
from gvm_stream.stream.protocol.zmq_trio import ZmqSocket
from gvm_stream.tasks.images.store import IMAGES, ImageStore

BATCH = 128
"""Greatest number of messages handled in a turn. With more, a rollout costs less time, but a learner waits longer for
its answer."""
SHOWN_TURN_S = 0.001
"""Shortest turn in the timeline. Shorter ones would fill it."""


async def serve(broker: Broker, socket: ZmqSocket, spool: Spool, stop: trio.Event) -> None:
    """Run the broker until its run is done. Setting `stop` ends the run early but in order."""
    writer = Writer(broker, socket, spool)
    images = (
        ImageServer(ImageStore(Path(broker.config.run.dir) / IMAGES), socket) if broker.config.data.images else None
    )
    async with trio.open_nursery() as loops:
        loops.start_soon(writer.run)
        loops.start_soon(receive_messages, broker, socket, writer, images)
        if images:
            loops.start_soon(images.run)
        loops.start_soon(stop_when_told, broker, writer, stop)
        if broker.outbox:  # the answers to those who have waited in the lobby
            writer.put()
        await keep_time(broker, socket, writer)
        writer.put(snapshot=True)
        await writer.drain()
        loops.cancel_scope.cancel()


async def receive_messages(
    broker: Broker, socket: ZmqSocket, writer: Writer, images: ImageServer | None = None
) -> None:
    """Read messages and hand them to the broker, forever."""
    while True:
        requests = await socket.recv_requests(BATCH)
        now = trio.current_time()
        for identity, content in requests:
            handle(broker, identity, content, now, images)
        count = len(requests)
        del requests  # otherwise they stay in memory until the next ones arrive
        broker.advance(now)
        writer.put()
        if (seconds := trio.current_time() - now) >= SHOWN_TURN_S:
            timeline.add(timeline.MAIN, "messages and decisions", seconds, messages=count)
        await writer.room()


def handle(
    broker: Broker,
    identity: bytes,
    content: Sequence[bytes | memoryview],
    now: float,
    images: ImageServer | None = None,
) -> None:
    """Hand a message to the broker. Count and drop a message that cannot be read."""
    try:
        message = decode_to_allocator(content)
    except WireError as error:
        broker.refuse(str(error))
        return
    if images and isinstance(message, ImageRequest):
        images.put(identity, message)
    else:
        broker.receive(identity, message, now)


async def keep_time(broker: Broker, socket: ZmqSocket, writer: Writer) -> None:
    """Until the run is done, tell the broker the time and send heartbeats to the peers."""
    while not broker.done(trio.current_time()):
        await trio.sleep(broker.config.stream.heartbeat_s)
        now = trio.current_time()
        broker.tick(now)
        broker.advance(now)
        alive = encode(broker.alive)
        for peer in broker.peers.all():  # sent directly, so that a slow disk does not make the allocator look dead
            if peer.joined_at is not None and not socket.try_send([peer.identity, alive]):
                broker.unreachable(peer.identity, now)
        writer.put()


async def stop_when_told(broker: Broker, writer: Writer, stop: trio.Event) -> None:
    """Wait for `stop`, then interrupt the run."""
    await stop.wait()
    broker.stop("interrupted", trio.current_time())
    writer.put()
