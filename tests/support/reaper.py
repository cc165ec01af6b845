"""Ends what the tests have started, even if pytest is killed. A variable marks their processes, in whatever session."""

import os
import signal
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


@contextmanager
def reaping() -> Iterator[None]:
    """Kill the processes that are started in the block, and theirs, at its end or at that of this process."""
    mark = f"GVM_STREAM_TESTS_{uuid.uuid4().hex}"
    reaper = subprocess.Popen([sys.executable, "-I", __file__, mark], stdin=subprocess.PIPE, start_new_session=True)
    os.environ[mark] = "1"
    try:
        yield
    finally:
        reaper.communicate(b"\n")


def marked(mark: str) -> list[int]:
    found = []
    for file in Path("/proc").glob("[0-9]*/environ"):
        with suppress(OSError):
            found += [int(file.parent.name)] * (f"{mark}=".encode() in file.read_bytes())
    return found


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGTERM):  # a scheduler sends them to all processes of a job
        signal.signal(number, signal.SIG_IGN)
    sys.stdin.readline()
    killed: set[int] = set()
    while left := set(marked(sys.argv[1])) - killed:
        killed |= left
        for pid in left:
            with suppress(OSError):
                os.kill(pid, signal.SIGKILL)
