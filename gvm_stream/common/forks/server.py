"""The program of the fork server: `python -m gvm_stream.common.forks.server FOLDER LISTENER ROOM MODULE...`.

LISTENER is the descriptor of its socket, and ROOM a long word that leaves room for the command lines of the forks. The
server ends when its standard input is closed and its forks have ended. If it is killed, so are they, since nobody could
learn of their ends. It has no thread and no event loop, which the forks would inherit.
"""

from __future__ import annotations

import json
import os
import selectors
import shutil
import signal
import socket
import sys
from collections.abc import Mapping
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from gvm_stream.common.forks.become import become, show_command
from gvm_stream.common.forks.import_path import import_path
from gvm_stream.common.forks.preload import preload, require_forkable
from gvm_stream.common.forks.request import (
    FAILED,
    NUMBER,
    READY,
    CannotFork,
    ForkRequest,
    differing,
    process_attributes,
)
from gvm_stream.common.processes.program import run_program
from gvm_stream.common.processes.system import end_with_parent

STOPS = {signal.SIGINT, signal.SIGTERM}
"""Blocked in the server: a scheduler sends them to all processes of a job, and the forks need time to end in order."""
REQUEST_S = 10.0
"""Seconds that a client has for sending its request."""


class ForkLoop:
    def __init__(self, listener: socket.socket, environment: Mapping[str, str], inherited: str) -> None:
        """The last two are the variables and the `process_attributes` with which the server was started."""
        self._listener, self._environment, self._process_attributes = listener, environment, inherited
        self._clients: dict[int, socket.socket] = {}
        """Client connections by the process id of their fork."""
        self._ended, self._wake = socket.socketpair()
        self._wake.setblocking(False)
        signal.set_wakeup_fd(self._wake.fileno())
        signal.signal(signal.SIGCHLD, lambda number, frame: None)

    def serve(self) -> ForkRequest | None:
        """Return in each fork, with its request, and at last in the server."""
        selector = selectors.PollSelector()
        for source in (sys.stdin, self._listener, self._ended):
            selector.register(source, selectors.EVENT_READ)
        while sys.stdin not in (readable := [key.fileobj for key, _ in selector.select()]):
            if self._ended in readable:
                self._report_ends()
            elif request := self._answer(self._listener.accept()[0]):
                return request
        self._listener.close()
        while self._clients:
            self._report_ends()
        return None

    def close(self) -> None:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        for one in (self._ended, self._wake, *self._clients.values()):
            one.close()

    def _answer(self, client: socket.socket) -> ForkRequest | None:
        streams: list[int] = []
        server = os.getpid()
        try:
            client.settimeout(REQUEST_S)
            streams = socket.recv_fds(client, 1, 3)[1]
            with client.makefile("rb") as file:
                request = self._accepted(ForkRequest(*json.load(file)))
            path = import_path(request)
            self._clients[pid := os.fork()] = client
        except (CannotFork, OSError, ValueError) as error:
            with client, suppress(OSError):
                client.sendall(NUMBER.pack(0) + os.fsencode(str(error)))
        else:
            if not pid:
                os.setsid()
                end_with_parent(signal.SIGKILL, server)
                for number, stream in enumerate(streams):
                    os.dup2(stream, number)
                sys.path[:] = path
                return request
            with suppress(OSError):
                client.sendall(NUMBER.pack(pid))
        finally:
            for stream in streams:
                os.close(stream)
        return None

    def _accepted(self, request: ForkRequest) -> ForkRequest:
        """Add the variables that the imports have set. Raise CannotFork if only a new Python will do."""
        wanted, before = request.environment, self._environment
        if request.process_attributes != self._process_attributes:
            raise CannotFork("its program, rights, limits or cores differ from the fork server's")
        if names := differing(wanted, before, os.environ):
            raise CannotFork(f"environment variables have changed since the fork server began: {', '.join(names)}")
        added = {name: value for name, value in os.environ.items() if wanted.get(name) == before.get(name)}
        return request._replace(environment=wanted | added)

    def _report_ends(self) -> None:
        self._ended.recv(4096)
        for pid in list(self._clients):
            ended, status = os.waitpid(pid, os.WNOHANG)
            if ended:
                with self._clients.pop(pid) as client, suppress(OSError):
                    client.sendall(NUMBER.pack(os.waitstatus_to_exitcode(status)))


def main(environment: Mapping[str, str]) -> int:
    folder, descriptor, _, *modules = sys.argv[1:]
    mask, inherited = signal.pthread_sigmask(signal.SIG_BLOCK, STOPS), process_attributes()
    with socket.socket(fileno=int(descriptor)) as listener:
        listener.set_inheritable(False)
        show_command(sys.orig_argv[:3])
        try:
            preload(modules)
            require_forkable()
        except CannotFork as error:
            Path(folder, FAILED).write_bytes(os.fsencode(str(error)))
            return 1
        sys.stdout.flush()
        with closing(ForkLoop(listener, environment, inherited)) as loop:
            Path(folder, READY).touch()
            request = loop.serve()
    if request:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        become(request)
    else:
        shutil.rmtree(folder, ignore_errors=True)  # its owner was killed
    return 0


if __name__ == "__main__":
    sys.exit(run_program(partial(main, dict(os.environ))))
