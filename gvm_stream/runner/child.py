"""One process of `gvm-stream run`: its start, its log, and why it has ended."""

from __future__ import annotations

import math
import os
import re
import shutil
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

import trio

from gvm_stream.common.forks.client import Started, start_module
from gvm_stream.common.processes.start_failures import HOPELESS, Attempts, Failure, watch_attempts
from gvm_stream.errors import INTERRUPTED, ConfigError

MIN_ROOM = 4096
"""Number of free bytes on a disk below which a log may have been truncated."""


class Child:
    """One process of the run. Its output goes to a log file."""

    def __init__(self, name: str, arguments: list[str], log_path: Path, environment: Mapping[str, str]) -> None:
        """`environment` are variables that are set for this process alone."""
        self.name, self.arguments, self.log_path, self.environment = name, arguments, log_path, environment
        self.process: Started | None = None
        self._attempts: Attempts | None = None
        self._failure: Failure | None = None
        """Why the last start has ended, if it has failed."""
        self._logged = 0
        """Size of the log at the last start."""
        self._open = ExitStack()

    @property
    def hopeless(self) -> bool:
        return self._attempts is not None and self._attempts.hopeless

    def start(self) -> None:
        self.log_path.parent.mkdir(parents=True, exist_ok=True)
        self._attempts = self._attempts or self._open.enter_context(watch_attempts(self.log_path.parent))
        reading, writing = os.pipe()
        self._open.callback(os.close, writing)  # the end of its input tells the process that the supervisor is gone
        environment = {**os.environ, **self.environment, **self._attempts.environment}
        with open(reading, "rb"), self.log_path.open("ab") as out:
            self._failure, self._logged = None, out.tell()
            # In a session of its own, the process does not get Ctrl-C. The supervisor does, and stops all in order.
            streams = reading, out.fileno(), out.fileno()
            self.process = start_module("gvm_stream", self.arguments, streams, environment)

    async def wait(self) -> int:
        """Return the exit status, or 0 if the process was never started."""
        if self.process is None or self._attempts is None:
            return 0
        unlimited = trio.CapacityLimiter(math.inf)
        status = await trio.to_thread.run_sync(self.process.wait, abandon_on_cancel=True, limiter=unlimited)
        if status and not self._failure and not self._attempts.worked:
            self._failure = self._attempts.failed(status, self.last_error())
        return status

    def terminate(self) -> None:
        if self.process is not None and self.process.poll() is None:
            self.process.terminate()

    def kill(self) -> None:
        if self.process is not None and self.process.poll() is None:
            self.process.kill()

    def close(self) -> None:
        self.kill()
        self._open.close()

    def last_error(self) -> str:
        """Return the error message with which the process ended, or else the last line of its log, without the frames
        of nested tracebacks."""
        written = self.log_path.read_bytes()[self._logged :] if self.log_path.exists() else b""
        written = re.sub(rb"(?s)(Fatal Python error: [^\n]*).*", rb"\1", written)  # the stack of a crash follows
        lines = [words for line in written.decode(errors="replace").splitlines() if (words := line.strip(" |+-"))]
        errors = [line for line in lines if line.startswith("error: ")]
        if errors:
            return errors[-1].removeprefix("error: ")
        if shutil.disk_usage(self.log_path.parent).free < MIN_ROOM:  # the last lines may be missing in the log
            return f"No space left on device: {self.log_path.parent} is full"
        return lines[-1] if lines else "its log is empty"

    def cannot_start(self) -> str:
        """Return cause, releases and log if the process has never worked and will not, else an empty string. That is so
        after two equal failures, or an error of its own that is not one of the configuration."""
        if not (self._attempts and self._failure and self.process) or self._attempts.worked:
            return ""
        failure, status = self._failure, self.process.returncode or 0
        if not self.hopeless and (status <= 0 or status in (ConfigError.exit_status, INTERRUPTED) or failure.of_peer):
            return ""
        what = HOPELESS if self.hopeless else "has failed at start-up"
        return f"{self.name} {what}: {failure.cause}; installed are {failure.releases}; its log is {self.log_path}"
