"""Confines programs with Landlock, which needs no namespaces.

Programs then share the machine's process ids and its temporary folder. So the supervisor finds their processes by their
process group, which the filter of system calls does not let them leave, and measures and empties the scratch folder.
"""

from __future__ import annotations

import os

from .kernel import SeccompFilter, drop_capabilities, enter_landlock, signal
from .usage import Usage, all_processes, scratch_excess


class Landlock:
    def __init__(self, scratch: str, ruleset: int, system_calls: SeccompFilter) -> None:
        self._scratch, self._ruleset, self._system_calls = scratch, ruleset, system_calls
        drop_capabilities()

    def prepare_to_start(self) -> None:
        """Threads and processes can always be started."""

    def confine_thread(self) -> None:
        self.enter()

    def fork(self) -> int:
        return os.fork()

    def enter(self) -> None:
        enter_landlock(self._ruleset)
        self._system_calls.load()

    def excess(self, program: int, usage: Usage) -> str:
        processes = [process for process in all_processes() if _group_of(process) == program]
        return usage.excess(processes) or scratch_excess(self._scratch)

    def kill(self, program: int) -> None:
        os.killpg(program, signal.SIGKILL)

    def clean_up(self) -> None:
        """Wait for the program's processes, which this one inherits as their parents end, and remove its files."""
        try:
            while True:
                os.wait()
        except ChildProcessError:
            _empty(self._scratch)


def _group_of(process: int) -> int | None:
    try:
        return os.getpgid(process)
    except (ProcessLookupError, PermissionError):
        return None


def _empty(folder: str) -> None:
    """Remove all that is in a folder. The members of its folders are moved up first, because `shutil.rmtree` fails on
    those that are nested deeply."""
    while entries := list(os.scandir(folder)):
        for entry in entries:
            if entry.is_dir(follow_symlinks=False):
                for name in os.listdir(entry.path):
                    os.rename(os.path.join(entry.path, name), os.path.join(folder, os.urandom(16).hex()))
                os.rmdir(entry.path)
            else:
                os.unlink(entry.path)
