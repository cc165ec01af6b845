"""Prepares prompts in a separate process, because that needs a tokenizer library, which the allocator does not."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from gvm_stream.common.forks.client import fork_module
from gvm_stream.common.processes.program import module_command
from gvm_stream.common.processes.system import PARENT
from gvm_stream.errors import DataError, GvmStreamError, ModelError
from gvm_stream.tasks.data.progress import relay_progress


def run_preparation(settings: Path, out: Path) -> None:
    """Write the prompts for the configuration in `settings` to `out`, which is in the run directory."""
    module, arguments = "gvm_stream.tasks.data.prepare", [str(settings), str(out)]
    reading, writing = os.pipe()
    with open(reading, errors="replace") as errors:
        with open(writing, "wb"):
            fork = fork_module(module, arguments, (0, 1, writing), os.environ)
            variables = os.environ | {PARENT: str(os.getpid())}
            process = fork or subprocess.Popen([*module_command(module), *arguments], stderr=writing, env=variables)
        said = relay_progress(errors, out.parent)
    if status := process.wait():
        lines = said.strip().splitlines() or [f"preparing the prompts ended with status {status}"]
        error: type[GvmStreamError] = DataError if status == DataError.exit_status else ModelError
        raise error(lines[-1])
