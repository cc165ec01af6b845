"""Starts and ends a fork server, or finds one that runs."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from importlib.util import find_spec
from tempfile import TemporaryDirectory

from gvm_stream.common.forks.import_path import python_path, start_up_hook
from gvm_stream.common.forks.request import SOCKET, VARIABLE, off, why_off
from gvm_stream.common.processes.program import module_command

MODULES = (
    *("gvm_stream.commands.cli", "gvm_stream.runner.launch", "gvm_stream.runner.preflight"),
    "gvm_stream.tasks.data.prepare",
    *("gvm_stream.broker.main", "gvm_stream.learner.main", "gvm_stream.producers.main"),
    *("gvm_stream.producers.self_test", "gvm_stream.producers.engines.transformers.engine"),
    "transformers.models.auto.tokenization_auto",
)
"""Modules that the processes of a run import. Code of the user is never among it, so every process reads that again."""
WITH_PROCESSORS = MODULES + ("transformers.tokenization_mistral_common",) * bool(find_spec("mistral_common"))
"""`MODULES` and the imports of an image processor where vLLM is installed. That includes OpenCV, which changes
variables; a server without it would not fit a caller that has loaded a processor meanwhile."""
COMMAND_BYTES = 2048
"""Length of a fork's command line that `ps` can show."""

_started: ContextVar[tuple[str, Mapping[str, str]] | None] = ContextVar("fork_server", default=None)


@contextmanager
def fork_server(variables: Mapping[str, str] | None = None, modules: Sequence[str] = MODULES) -> Iterator[str]:
    """Have a server while the block runs, and give its folder, or `off` with a reason. Its imports are not
    waited for. `variables` are added to its environment. The server of an enclosing block, or the one that `VARIABLE`
    names, is used if it has them. At the end of its own block, a server is killed with the forks that are left."""
    variables = variables or {}
    folder, present = _started.get() or (os.environ.get(VARIABLE, ""), {})
    with ExitStack() as stack:
        if not folder or present != variables or _why_not_allowed():
            folder = stack.enter_context(separate_server(variables, modules))
        stack.callback(_started.reset, _started.set((folder, variables)))
        yield folder


@contextmanager
def separate_server(variables: Mapping[str, str], modules: Sequence[str]) -> Iterator[str]:
    """Do as `fork_server`, with a new server that no other block uses."""
    with ExitStack() as stack:
        try:
            reason = _why_not_allowed()
            folder = off(reason) if reason else stack.enter_context(_running(variables, modules))
        except OSError as error:  # such as a temporary folder whose path is too long for a socket
            folder = off(f"the fork server could not be started in the temporary folder (TMPDIR): {error}")
        yield folder


def _why_not_allowed() -> str:
    if hook := start_up_hook(python_path(os.environ)):
        return f"{hook} must run at its start"
    linux = sys.platform == "linux"  # the libraries of macOS do not survive a fork
    return why_off(os.environ.get(VARIABLE, "")) if linux else "forks are used on Linux only"


@contextmanager
def _running(variables: Mapping[str, str], modules: Sequence[str]) -> Iterator[str]:
    with TemporaryDirectory(prefix="gvm-forks-") as folder:  # which only this user can enter
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(os.path.join(folder, SOCKET))
            listener.listen()
            arguments = [folder, str(listener.fileno()), " " * COMMAND_BYTES, *modules]
            process = subprocess.Popen(
                [*module_command("gvm_stream.common.forks.server"), *arguments],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,  # an import that fails does so again in a process with a log
                pass_fds=[listener.fileno()],
                start_new_session=True,
                env={**os.environ, **variables},
            )
        with process:
            try:
                yield folder
            finally:
                process.kill()
