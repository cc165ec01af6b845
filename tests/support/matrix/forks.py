"""The programs of a full run. `python -m tests.support.matrix.forks FOLDERS MODULE ...` hides the folders from one."""

from __future__ import annotations

import ctypes
import os
import runpy
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from tests.support.forks import forked

TIMEOUT_S = 300
CLONE_NEWNS = 0x20000


class Fork(ExitStack):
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
        super().__init__()
        self.log = log
        hiding = [__name__, os.pathsep.join(map(str, hidden))] if hidden else []
        with log.open("wb") as out:
            command = ["-m", *hiding, module, *arguments]
            self._process = self.enter_context(forked(command, out, out, cwd=log.parent, vllm=True, **variables))

    def poll(self) -> int | None:
        return self._process.poll()

    def output(self) -> str:
        """Wait for a good end and return what the program has printed."""
        assert self._process.wait(TIMEOUT_S) == 0, f"{self.log}: status {self.poll()}: {self.log.read_text()[-3000:]}"
        return self.log.read_text()


if __name__ == "__main__":
    assert ctypes.CDLL(None).unshare(CLONE_NEWNS) == 0
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    for folder in sys.argv.pop(1).split(os.pathsep):
        os.makedirs(folder, exist_ok=True)
        subprocess.run(["mount", "-t", "tmpfs", "none", folder], check=True)
    runpy.run_module(sys.argv.pop(1), run_name="__main__")
