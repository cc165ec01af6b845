"""The real weight server, in a process of its own."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

import msgspec
import numpy as np

from gvm_stream.config import StreamSection

SIZE = 10_000_000
CONTENT = np.random.default_rng(0).bytes(SIZE)


def start(folder: Path, address: str, keys: str = "") -> subprocess.Popen[str]:
    section = msgspec.json.encode(StreamSection(weights_address=address, keys=keys)).decode()
    command = [sys.executable, "-m", "gvm_stream.stream.weights.server", str(folder), section]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def pipe(stream: IO[str] | None) -> IO[str]:
    assert stream is not None
    return stream


@contextmanager
def served(folder: Path, address: str, keys: str = "") -> Iterator[subprocess.Popen[str]]:
    with start(folder, address, keys) as server:
        try:
            assert pipe(server.stdout).readline() == "ready\n"
            yield server
        finally:
            server.kill()
