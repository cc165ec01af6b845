"""Holds a run at a policy version, so that a test can kill a process there however fast the machine is.

Before its first step with new weights, a forked producer's engine asks at the gate in the folder of its output, if
there is one. An engine that is held has work, and the run cannot end without it.
"""

from __future__ import annotations

import os
import socket
import struct
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

VARIABLE = "GVM_STREAM_TEST_GATE"
REQUEST = struct.Struct("ii")
"""Process id and policy version."""
TIMEOUT_S = 180


def _address(folder: Path | str) -> str:
    """A socket's path must be short."""
    return f"/tmp/gvm-gate-{sha256(os.fsencode(folder)).hexdigest()[:16]}"


class Gate:
    """Engines continue only during `hold`, and after `open`."""

    def __init__(self, folder: Path) -> None:
        self._listener, self._path = socket.socket(socket.AF_UNIX), Path(_address(folder))
        self._path.unlink(missing_ok=True)
        self._listener.bind(str(self._path))
        self._listener.listen()
        self._listener.settimeout(TIMEOUT_S)
        self._held = socket.socket()
        self.version = -1
        """That of the engine that was held last."""

    def hold(self, version: int) -> int:
        """Let the run continue until an engine has work for this version or a later one, and return its process id."""
        while True:
            self.release()
            self._held = self._listener.accept()[0]
            with suppress(OSError, struct.error):  # it was killed while it waited
                pid, self.version = REQUEST.unpack(self._held.recv(REQUEST.size))
                self._held.send(b"\0")
                if self.version >= version:
                    return pid

    def release(self) -> None:
        """Let the engine continue until its next version."""
        self._held.close()

    def open(self) -> None:
        self._path.unlink(missing_ok=True)
        self._listener.close()
        self.release()

    def __enter__(self) -> Gate:
        return self

    def __exit__(self, *_: object) -> None:
        self.open()


def pass_gate(version: int) -> None:
    with suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
        connection.connect(_address(os.environ.get(VARIABLE, "")))
        connection.sendall(REQUEST.pack(os.getpid(), version))
        while connection.recv(1):
            pass


def hook_engines() -> None:
    """Make the engines of this process and of its forks ask at the gate."""
    from gvm_stream.producers.engine_thread import EngineThread

    step, passed = EngineThread._step, set()

    def gated_step(thread, engine):
        if engine.version not in passed and engine.has_work():
            passed.add(engine.version)
            pass_gate(engine.version)
        return step(thread, engine)

    EngineThread._step = gated_step
