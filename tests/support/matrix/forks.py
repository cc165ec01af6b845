"""The real programs, as forks of a process that has imported torch and vLLM: that takes longer than a tiny run."""

from __future__ import annotations

import multiprocessing
import os
import runpy
import sys
from pathlib import Path

from tests.support.stream_processes import descendants, kill

TIMEOUT_S = 300
_context = multiprocessing.get_context("forkserver")
_context.set_forkserver_preload(["tests.support.matrix.preload"])


class Fork:
    """`python -m MODULE ARGUMENTS` in the folder of `log`. What is left of it at the end of the block is killed."""

    def __init__(self, log: Path, *arguments: object, module: str = "gvm_stream", **variables: object) -> None:
        self.log = log
        environment = {name: str(value) for name, value in variables.items()}
        self._process = _context.Process(target=_main, args=(log, module, list(map(str, arguments)), environment))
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


def _main(log: Path, module: str, arguments: list[str], environment: dict[str, str]) -> None:
    with log.open("wb") as out:
        for descriptor in (1, 2):
            os.dup2(out.fileno(), descriptor)
    os.chdir(log.parent)
    os.environ |= environment
    sys.argv[1:] = arguments
    runpy.run_module(module, run_name="__main__")
