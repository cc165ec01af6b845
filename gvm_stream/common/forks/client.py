"""Starts a Python program as a fork if a server is ready and can give one, and else logs why not.

There is no fork outside Linux, with ROCm, with a `sitecustomize.py` on PYTHONPATH (some debuggers and profilers), or if
the limits, cores or variables differ from the server's. `/proc/PID/environ` of a fork shows the server's variables.
"""

from __future__ import annotations

import json
import logging
import os
import selectors
import signal
import socket
import struct
import subprocess
import threading
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from resource import RLIMIT_NOFILE, getrlimit

import psutil

from gvm_stream.common.forks.request import (
    FAILED,
    NUMBER,
    READY,
    SOCKET,
    VARIABLE,
    CannotFork,
    ForkRequest,
    process_attributes,
    why_off,
)
from gvm_stream.common.processes.logs import NOT_FORKED
from gvm_stream.common.processes.program import module_command

log = logging.getLogger(__name__)


class ForkedProcess:
    """A child of the fork server, with the methods of `subprocess.Popen`."""

    def __init__(self, connection: socket.socket, pid: int) -> None:
        self._connection, self.pid = connection, pid
        self.returncode: int | None = None
        self._waiting = threading.Lock()
        self._process: psutil.Process | None = None
        with suppress(psutil.NoSuchProcess):
            self._process = psutil.Process(pid)  # which notices if another process gets the id

    def wait(self, timeout: float | None = None) -> int:
        if self._waiting.acquire(timeout=-1 if timeout is None else timeout):
            try:
                if self.returncode is None and _readable(self._connection, timeout):
                    with self._connection:
                        status = _receive(self._connection)
                    self.returncode = self._killed_with_server() if status is None else status
            finally:
                self._waiting.release()
        if self.returncode is None:
            raise subprocess.TimeoutExpired(f"process {self.pid}", timeout or 0)
        return self.returncode

    def poll(self) -> int | None:
        with suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self._process and self.returncode is None:
            with suppress(psutil.NoSuchProcess):
                self._process.send_signal(number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def _killed_with_server(self) -> int:
        self.kill()  # if the kernel has not
        return -signal.SIGKILL.value


Started = ForkedProcess | subprocess.Popen[bytes]


def start_module(
    module: str,
    arguments: Sequence[str],
    streams: tuple[int, int, int],
    environment: Mapping[str, str],
    folder: str | None = None,
) -> Started:
    """Start `python -m MODULE ARGUMENTS` in a session of its own, in `folder`, with these descriptors as its standard
    streams. The server is the one that `environment` names. A new Python says in its own log why it is no fork."""
    try:
        return _fork(module, arguments, streams, environment, folder)
    except CannotFork as reason:
        environment = {**environment, NOT_FORKED: str(reason)}
    return subprocess.Popen(
        [*module_command(module, environment, folder), *arguments],
        stdin=streams[0],
        stdout=streams[1],
        stderr=streams[2],
        start_new_session=True,
        env=environment,
        cwd=folder,
    )


def fork_module(
    module: str,
    arguments: Sequence[str],
    streams: tuple[int, int, int],
    environment: Mapping[str, str],
    folder: str | None = None,
) -> ForkedProcess | None:
    """Do as `start_module`, but if a fork is not possible, log why and return None."""
    try:
        return _fork(module, arguments, streams, environment, folder)
    except CannotFork as reason:
        log.log(logging.INFO if VARIABLE in environment else logging.DEBUG, "%s is not forked: %s", module, reason)
        return None


def _fork(
    module: str,
    arguments: Sequence[str],
    streams: tuple[int, int, int],
    environment: Mapping[str, str],
    folder: str | None,
) -> ForkedProcess:
    try:
        _require_ready(server := environment.get(VARIABLE, ""))
        request = ForkRequest(
            module,
            [*arguments],
            {**environment},
            os.path.abspath(folder or ""),
            process_attributes(),
            getrlimit(RLIMIT_NOFILE),
        )
        with ExitStack() as stack:
            connection = stack.enter_context(socket.socket(socket.AF_UNIX))
            _connect(connection, server)
            socket.send_fds(connection, [b"\0"], streams)
            connection.sendall(json.dumps(request).encode())
            connection.shutdown(socket.SHUT_WR)
            if not (pid := _receive(connection)):
                raise CannotFork(os.fsdecode(connection.recv(4096, socket.MSG_WAITALL)) or "the fork server has ended")
            stack.pop_all()
    except OSError as error:
        raise CannotFork(f"the fork server cannot be reached: {error}") from error
    return ForkedProcess(connection, pid)


def _require_ready(server: str) -> None:
    if not server or why_off(server):
        raise CannotFork(why_off(server) or "only `run` and `train` start a fork server")
    files = os.listdir(server)
    if FAILED in files:
        raise CannotFork(os.fsdecode(Path(server, FAILED).read_bytes()))
    if READY not in files:
        raise CannotFork("the fork server has not finished its imports")


def wait_for_imports(server: str) -> None:
    """Wait until the server in this folder is ready, or has ended."""
    if server and not why_off(server):
        with suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
            _connect(connection, server)
            connection.shutdown(socket.SHUT_WR)
            connection.recv(1)


def _connect(connection: socket.socket, server: str) -> None:
    if os.stat(server).st_uid != os.geteuid():  # a request has the environment, with its secrets
        raise PermissionError(f"{server} is the folder of another user")
    connection.settimeout(None)
    connection.connect(os.path.join(server, SOCKET))


def _readable(connection: socket.socket, timeout: float | None) -> bool:
    with selectors.PollSelector() as selector:
        selector.register(connection, selectors.EVENT_READ)
        return bool(selector.select(timeout))


def _receive(connection: socket.socket) -> int | None:
    try:
        return int(NUMBER.unpack(connection.recv(NUMBER.size, socket.MSG_WAITALL))[0])
    except (OSError, struct.error):
        return None
