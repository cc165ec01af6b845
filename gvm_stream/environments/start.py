"""How a process with the environment of a configuration is started."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
from urllib.request import getproxies

import msgspec

from gvm_stream.config import Config
from gvm_stream.environments import messages as m
from gvm_stream.environments.messages import STOP_S as STOP_S
from gvm_stream.errors import DataError
from gvm_stream.models.files import base_of, holder_of, small_files, split_revision
from gvm_stream.models.tokens import TOKENIZER, named_end_tokens, read_template
from gvm_stream.verify.frames import frame, read_frame


def setup_of(config: Config) -> m.Setup:
    environment, source = config.environment, config.model.source
    name, _ = split_revision(base_of(source))
    template = read_template(config.data.chat_template)
    return m.Setup(
        id=environment.id,
        args=environment.args,
        heldout_args=environment.heldout_args,
        options=environment.options,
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
    # Tasks that come out of a set have the same order in every process.
    variables = {"PYTHONHASHSEED": "0", **os.environ, "PYTHONPATH": os.pathsep.join(filter(None, searched))}
    proxies = getproxies()
    if proxies.keys() & {"http", "all"} and proxies.get("no") != "*":  # the clients of frameworks would use them
        variables["no_proxy"] = variables["NO_PROXY"] = f"{proxies.get('no', '')},127.0.0.1".lstrip(",")
    return [config.environment.python or sys.executable, "-m", "gvm_stream.environments.worker"], variables


def read_tasks(config: Config) -> m.Tasks:
    """Return the tasks of the environment. Raise DataError if it cannot be loaded."""
    command, variables = command_of(config)
    with tempfile.TemporaryFile() as text:
        try:
            process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=text,
                bufsize=0,
                env=variables,
                start_new_session=True,
            )
        except OSError as error:
            raise DataError(f"environment.python = {command[0]!r} cannot be started: {error}") from error
        try:
            found = _ask_for_tasks(process, config)
        finally:
            _end(process)
        if isinstance(found, m.Tasks):
            return found
        text.seek(0)
        lines = text.read().decode(errors="replace").strip().splitlines() or ["its process has ended"]
    raise DataError(f"environment.id = {config.environment.id!r} cannot be loaded: {found or lines[-1]}")


def _ask_for_tasks(process: subprocess.Popen[bytes], config: Config) -> m.Tasks | str:
    """Return the tasks, or what the process says is wrong; empty if it ends without a word."""
    assert process.stdin is not None
    assert process.stdout is not None
    problem = ""
    with contextlib.suppress(BrokenPipeError):
        process.stdin.write(frame(setup_of(config)) + frame(m.ListTasks()))
    while (content := read_frame(process.stdout)) is not None:
        message = msgspec.msgpack.decode(content, type=m.FromEnvironment)
        if isinstance(message, m.Tasks):
            return message
        problem = getattr(message, "problem", "")
    return problem


def _end(process: subprocess.Popen[bytes]) -> None:
    """Let the process end, and then whatever it has left behind."""
    with process:
        assert process.stdin is not None
        process.stdin.close()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(STOP_S)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
