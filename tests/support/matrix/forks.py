"""The real programs, as forks of a process that has imported torch and vLLM: that takes longer than a tiny run."""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import runpy
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.support.stream_processes import descendants, kill

TIMEOUT_S = 300
CLONE_NEWNS = 0x20000
_context = multiprocessing.get_context("forkserver")
_context.set_forkserver_preload(["tests.support.matrix.preload"])


class Fork:
    """`python -m MODULE ARGUMENTS` in the folder of `log`. What is left of it at the end of the block is killed."""

    def __init__(
        self,
        log: Path,
        *arguments: object,
        module: str = "gvm_stream",
        hidden: Sequence[Path] = (),
        **variables: object,
    ) -> None:
        """The `hidden` folders are empty ones of its own for this process."""
        self.log = log
        environment = {name: str(value) for name, value in variables.items()}
        self._process = _context.Process(
            target=_main, args=(log, module, list(map(str, arguments)), environment, hidden)
        )
        self._process.start()

    def __enter__(self) -> Fork:
        return self

    def __exit__(self, *error: object) -> None:
        if self.poll() is None:
            for pid in [self._process.pid, *descendants(self._process.pid)]:
                kill(pid)
        self._process.join()

    def poll(self) -> int | None:
        return self._process.exitcode

    def output(self) -> str:
        """Wait for a good end and return what the program has printed."""
        self._process.join(TIMEOUT_S)
        assert self.poll() == 0, f"{self.log}: status {self.poll()}: {self.log.read_text()[-3000:]}"
        return self.log.read_text()


def _main(log: Path, module: str, arguments: list[str], environment: dict[str, str], hidden: Sequence[Path]) -> None:
    with log.open("wb") as out:
        for descriptor in (1, 2):
            os.dup2(out.fileno(), descriptor)
    if hidden:
        assert ctypes.CDLL(None).unshare(CLONE_NEWNS) == 0
        subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    for folder in hidden:
        folder.mkdir(parents=True, exist_ok=True)
        subprocess.run(["mount", "-t", "tmpfs", "none", folder], check=True)
    os.chdir(log.parent)
    os.environ |= environment
    sys.argv[1:] = arguments
    runpy.run_module(module, run_name="__main__")
