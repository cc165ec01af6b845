"""Start-up of an environment's worker process."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
from io import FileIO
from typing import NamedTuple
from urllib.request import getproxies

import msgspec

from gvm_stream.common.forks.client import Started, fork_module, wait_for_imports
from gvm_stream.common.forks.request import VARIABLE, off
from gvm_stream.common.processes.program import module_command
from gvm_stream.common.user_code import with_secrets
from gvm_stream.config import Config
from gvm_stream.errors import DataError
from gvm_stream.models.files import base_of, holder_of, small_files, split_revision
from gvm_stream.models.tokens import TOKENIZER, named_end_tokens, read_template
from gvm_stream.tasks.environments import messages as m
from gvm_stream.tasks.environments.messages import STOP_S
from gvm_stream.verify.frames import frame, read_frame

WORKER = "gvm_stream.tasks.environments.worker"


def worker_variables() -> dict[str, str]:
    """Return the variables that a worker needs from its start, and so does a fork server for it. With them, tasks that
    come out of a set have the same order in every process."""
    return {} if "PYTHONHASHSEED" in os.environ else {"PYTHONHASHSEED": "0"}


def setup_of(config: Config) -> m.Setup:
    environment, source = config.environment, config.model.source
    name, _ = split_revision(base_of(source))
    template = read_template(config.data.chat_template)
    return m.Setup(
        id=environment.id,
        args=with_secrets(environment.args, "environment.args"),
        heldout_args=with_secrets(environment.heldout_args, "environment.heldout_args"),
        options=with_secrets(environment.options, "environment.options"),
        renderer=environment.renderer,
        size=environment.size,
        model=name,
        tokenizer="" if name == source else str(small_files(holder_of(source, TOKENIZER))),
        template_kwargs=config.data.chat_template_kwargs | ({"chat_template": template} if template else {}),
        end_tokens=named_end_tokens(source),
        longest=config.max_length,
        tools=environment.tools,
        agent=environment.agent,
        timeout_s=environment.timeout_s,
    )


def command_of(config: Config) -> tuple[list[str], dict[str, str]]:
    """Return the command that starts a process for the environment, and its variables."""
    searched = [config.environment.folder, os.environ.get("PYTHONPATH", "")]
    if not config.environment.python:
        searched += sys.path
    searched.append(os.getcwd())
    variables = {**worker_variables(), **os.environ, "PYTHONPATH": os.pathsep.join(filter(None, searched))}
    proxies = getproxies()
    if proxies.keys() & {"http", "all"} and proxies.get("no") != "*":  # the clients of frameworks would use them
        variables["no_proxy"] = variables["NO_PROXY"] = f"{proxies.get('no', '')},127.0.0.1".lstrip(",")
    python = config.environment.python
    return [python, "-m", WORKER] if python else module_command(WORKER, variables), variables


class StartedWorker(NamedTuple):
    """A worker with the pipes to its standard input and from its standard output."""

    process: Started
    stdin: FileIO
    stdout: FileIO

    def kill(self) -> None:
        """Kill the process and all that it has started."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.kill()  # a new fork may not have its group yet

    def close(self) -> None:
        """Let the process end its rollouts, and then kill whatever is left."""
        self.stdin.close()
        with self.stdout, contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(STOP_S)
        self.kill()
        self.process.wait()


def start_worker(config: Config, stderr: int = 2) -> StartedWorker:
    """Start a worker in a session of its own, as a fork if possible. Raise DataError if there is no such Python."""
    command, variables = command_of(config)
    (stdin, writing), (reading, stdout) = os.pipe(), os.pipe()
    with FileIO(stdin), FileIO(stdout, "w"), contextlib.ExitStack() as ours:
        pipes = ours.enter_context(FileIO(writing, "w")), ours.enter_context(FileIO(reading))
        if config.environment.python:
            variables[VARIABLE] = off("environment.python is set")
        wait_for_imports(variables.get(VARIABLE, ""))
        try:
            process = fork_module(WORKER, [], (stdin, stdout, stderr), variables) or subprocess.Popen(
                command, stdin=stdin, stdout=stdout, stderr=stderr, env=variables, start_new_session=True
            )
        except OSError as error:
            raise DataError(f"environment.python = {command[0]!r} cannot be started: {error}") from error
        ours.pop_all()
    return StartedWorker(process, *pipes)


def read_tasks(config: Config) -> m.Tasks:
    """Return the tasks of the environment. Raise DataError if it cannot be loaded."""
    with tempfile.TemporaryFile() as text:
        with contextlib.closing(start_worker(config, text.fileno())) as worker:
            found = _ask_for_tasks(worker, config)
        if isinstance(found, m.Tasks):
            return found
        text.seek(0)
        lines = text.read().decode(errors="replace").strip().splitlines() or ["its process has ended"]
    raise DataError(f"environment.id = {config.environment.id!r} cannot be loaded: {found or lines[-1]}")


def _ask_for_tasks(worker: StartedWorker, config: Config) -> m.Tasks | str:
    """Return the tasks, or what the process says is wrong; empty if it ends without a word."""
    problem = ""
    with contextlib.suppress(BrokenPipeError):
        worker.stdin.write(frame(setup_of(config)) + frame(m.ListTasks()))
    while (content := read_frame(worker.stdout)) is not None:
        message = msgspec.msgpack.decode(content, type=m.FromEnvironment)
        if isinstance(message, m.Tasks):
            return message
        problem = getattr(message, "problem", "")
    return problem
