"""A port that is in use."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from random import Random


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
            last.close()
            yield first
            return
    raise AssertionError("no free ports")
