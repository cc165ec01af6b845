"""A process that makes the learner's weights file of an adapter and of this host's own copy of the base model.

It uses the learner's code, and adds in float64, so that the file is the same to the bit on every kind of device. It is
a process of its own so that it can use all cores, and so that loading a model does not disturb the engine.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import trio

from gvm_stream.common.processes.program import module_command, run_program
from gvm_stream.common.processes.system import keep_freed_memory
from gvm_stream.errors import WeightsError
from gvm_stream.stream.weights.adapter_file import AdapterLoader

KEPT_BYTES = 2000 << 20
"""Most freed memory that the process keeps, so that each merged tensor gets the pages of an earlier one."""


class Merger:
    """Merges adapters into the base weights in a separate process, which starts when it is first needed."""

    def __init__(self, source: str, dtype: str) -> None:
        self._command = [*module_command(__name__), source, dtype]
        self._process: subprocess.Popen[str] | None = None

    @property
    def running(self) -> bool:
        return self._process is not None

    async def merge(self, adapter: Path, target: Path) -> None:
        """Write the weights with `adapter` added to `target`. Raise WeightsError if that fails."""
        self._process = self._process or await trio.to_thread.run_sync(self._start)
        try:
            answer = await trio.to_thread.run_sync(_ask, self._process, adapter, target, abandon_on_cancel=True)
        except BaseException:
            self.close()  # its late answer would be taken for the next
            raise
        if answer:
            raise WeightsError(f"the adapter cannot be added to the base model here: {answer}")

    def close(self) -> None:
        if self._process:
            self._process.kill()
            with suppress(OSError), self._process:
                self._process = None

    def _start(self) -> subprocess.Popen[str]:
        variables = {name: value for name, value in os.environ.items() if name != "OMP_NUM_THREADS"}
        variables |= {"CUDA_VISIBLE_DEVICES": "", "HF_HUB_OFFLINE": "1"}  # a base model that is not here is no help
        pipe = subprocess.PIPE
        return subprocess.Popen(self._command, stdin=pipe, stdout=pipe, text=True, env=variables, process_group=0)


def _ask(process: subprocess.Popen[str], adapter: Path, target: Path) -> str:
    assert process.stdin
    assert process.stdout
    with suppress(OSError, ValueError):
        print(json.dumps([str(adapter), str(target)]), file=process.stdin, flush=True)
        return str(json.loads(process.stdout.readline()))
    return "the process for it has ended"


class _Model:
    def __init__(self, source: str, dtype: str) -> None:
        self._source, self._dtype = source, dtype
        self._model: Any = None

    def write(self, adapter: Path, target: Path) -> None:
        import torch
        from transformers.utils.logging import disable_progress_bar

        from gvm_stream.models.loading import load_base, skeleton
        from gvm_stream.stream.weights.tensor_file import TensorStream

        dtype = getattr(torch, self._dtype)
        if self._model is None:
            disable_progress_bar()
            self._model, _ = load_base(self._source, dtype)
            self._adapter = AdapterLoader(self._model)
        self._adapter.load(adapter)
        TensorStream.of(self._model, skeleton(self._model.config), dtype, reproducible=True).write(target)


def main() -> int:
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # for what libraries print
    keep_freed_memory(KEPT_BYTES)
    model = _Model(*sys.argv[1:])
    for line in sys.stdin:
        problem = ""
        try:
            model.write(*map(Path, json.loads(line)))
        except Exception as error:  # of transformers, peft or the disk; the producer fetches the weights instead
            problem = " ".join(str(error).split()) or type(error).__name__
        print(json.dumps(problem), file=answers, flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(run_program(main))
