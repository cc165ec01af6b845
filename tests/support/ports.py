"""Ports that are reserved for a test, and ports that are in use."""

from __future__ import annotations

import os
import socket
import sys
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from random import Random

RESERVED = 128
"""Number of the latest reservations that are kept."""
_holders: deque[int] = deque()


def reserved_port(host: str = "127.0.0.1") -> int:
    """Return a port on which nobody listens, and which the kernel gives to nobody who asks for any. A server that names
    it and sets SO_REUSEADDR gets it, as ZeroMQ and web servers do."""
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind((host, 0))
        port = holder.getsockname()[1]
        if sys.platform == "linux":  # other systems would refuse the server
            _holders.append(holder.detach())
    if len(_holders) > RESERVED:
        os.close(_holders.popleft())
    return port


@contextmanager
def occupied(count: int = 1) -> Iterator[int]:
    """The first of `count` ports in a row that are taken, and a free one after them."""
    for first in Random().sample(range(20_000, 30_000, 20), 100):  # other tests may look for some at the same time
        with ExitStack() as servers:
            try:
                for i in range(count + 1):
                    last = servers.enter_context(socket.create_server(("127.0.0.1", first + i)))
            except OSError:
                continue
            last.close()  # below the range from which the kernel chooses
            yield first
            return
    raise AssertionError("no free ports")
