"""The real programs as forks of the product's fork server, since their imports take longer than a tiny run.

A process of pytest starts a server when it first needs one, and another one that has imported vLLM.
"""

from __future__ import annotations

import atexit
import os
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, chdir, contextmanager, suppress
from contextvars import Context
from functools import cache
from glob import glob
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO
from unittest.mock import patch

import psutil

from gvm_stream.common.forks.client import Started, fork_module, wait_for_imports
from gvm_stream.common.forks.request import VARIABLE, process_attributes
from gvm_stream.dependencies.unmatched import hide_unmatched
from gvm_stream.forks.owner import MODULES, fork_server
from tests.support import ROOT
from tests.support.process_tree import below

TIMEOUT_S = 380
WORKERS = [
    f"gvm_stream.tasks.environments.{name}"
    for name in ("worker", "agents.player", "verifiers_tasksets", "chat_harness")
]
WORKERS += ["verifiers.v1.tasksets", "openai.resources.chat"]
TRL = (_release := os.environ.get("GVM_STREAM_TEST_TRL")) and ROOT / "build" / f"trl-{_release}"
"""The release that `make test-trl` has put on PYTHONPATH. A fork fails if it has imported another one."""
hide_unmatched()
_ENVIRONMENT = {"OMP_WAIT_POLICY": "PASSIVE", "PYTHONHASHSEED": "0", **os.environ}
"""Before tests and libraries add to it. Without these two, runs with many threads or turns have their own server."""
_PATH = [*sys.path]
_starting = threading.Lock()
_servers: list[psutil.Process] = []


@cache
def _server(vllm: bool, inherited: str) -> str:
    """A library may change the limits or cores of this process, which then needs another server."""
    modules = [*[f"{__name__}.with_vllm"] * vllm, *MODULES, f"{__name__}.preload"]
    modules += WORKERS if find_spec("verifiers") and not vllm else ()
    stack, context = ExitStack(), Context()  # in which runs of this process do not find it unasked
    with patch("os.environ", _ENVIRONMENT), chdir(ROOT):
        before = psutil.Process().children()
        folder = context.run(stack.enter_context, fork_server(modules=modules))
    _servers.extend(child for child in psutil.Process().children() if child not in before)
    atexit.register(context.run, stack.close)
    wait_for_imports(folder)
    return folder


def environment(*, vllm: bool = False) -> dict[str, str]:
    """Return all variables of a process whose runs use the shared server."""
    with _starting:
        return _ENVIRONMENT | {VARIABLE: _server(vllm, process_attributes())}


@contextmanager
def quick_start(*, vllm: bool = False) -> Iterator[None]:
    """Runs and workers that this process starts in the block, or in the decorated function, use the shared server."""
    with patch.dict(os.environ, environment(vllm=vllm), clear=True), ExitStack() as stack:
        stack.enter_context(patch("sys.path", [*_PATH]))  # without the folders that other tests have added
        if vllm:  # as in with_vllm.py
            stack.enter_context(patch("gvm_stream.commands.doctor.trial.off", lambda _: os.environ[VARIABLE]))
        yield


@contextmanager
def forked(
    arguments: Sequence[object], out: IO, err: IO, *, cwd: Path = ROOT, vllm: bool = False, **variables: object
) -> Iterator[Started]:
    """`python ARGUMENTS` in a session of its own. What is left of it at the end of the block is killed. It is a new
    Python if one of the `variables` is not known to `preload.py`."""
    words = [*map(str, arguments)]
    module, *rest = words[1:] if words[0] == "-m" else [f"{__name__}.script", *words]
    given = environment(vllm=vllm) | {name: str(value) for name, value in variables.items()}
    if TRL and "PYTHONPATH" in variables:
        given["PYTHONPATH"] += f"{os.pathsep}{TRL}"
    with open(os.devnull) as null:
        process = fork_module(module, rest, (null.fileno(), out.fileno(), err.fileno()), given, str(cwd))
        process = process or subprocess.Popen(
            [sys.executable, *words], stdin=null, stdout=out, stderr=err, cwd=cwd, env=given, start_new_session=True
        )
    try:
        yield process
    finally:
        for pid in [process.pid, *descendants(process.pid)] if process.poll() is None else ():
            kill(pid)
        process.wait()


def run(*arguments: object, timeout: float = TIMEOUT_S, **options) -> subprocess.CompletedProcess[str]:
    """Run `python ARGUMENTS` to its end, with the options of `forked`."""
    with TemporaryFile("w+") as out, TemporaryFile("w+") as err:
        with forked(arguments, out, err, **options) as process:
            status = process.wait(timeout)
        return subprocess.CompletedProcess(arguments, status, written(out), written(err))


def output(*arguments: object, **options) -> str:
    """Return what `python ARGUMENTS` prints, which must end well."""
    done = run(*arguments, **options)
    assert done.returncode == 0, done.stdout[-6000:] + done.stderr[-3000:]
    return done.stdout


def on_two_ranks(*arguments: object) -> tuple[list[int], str]:
    """Run `python ARGUMENTS` twice, with a store and variables like torchrun's. Return the statuses and the output."""
    from torch.distributed import TCPStore

    store = TCPStore("127.0.0.1", 0, is_master=True)
    group = {"MASTER_ADDR": store.host, "MASTER_PORT": store.port, "TORCHELASTIC_USE_AGENT_STORE": True}
    group |= {"WORLD_SIZE": 2, "GROUP_RANK": 0}
    with TemporaryFile("a+") as out, ExitStack() as stack:
        ranks = [stack.enter_context(forked(arguments, out, out, RANK=rank, **group)) for rank in range(2)]
        return [rank.wait(TIMEOUT_S) for rank in ranks], written(out)


def written(file: IO[str]) -> str:
    file.seek(0)
    return file.read()


def kill(pid: int) -> None:
    with suppress(psutil.NoSuchProcess):
        psutil.Process(pid).kill()


def descendants(pid: int) -> list[int]:
    """Processes started by a process, and by those. A supervisor holds the input of those that a shared server has
    started for it."""
    found, held = below(pid), _pipes(pid, "*")
    for server in _servers:
        for fork in below(server.pid):
            if fork != pid and held & _pipes(fork, "0") - _pipes(pid, "0"):
                found += [fork, *below(fork)]
    return list(dict.fromkeys(found))


def _pipes(pid: int, descriptors: str) -> set[str]:
    found = set()
    for link in glob(f"/proc/{pid}/fd/{descriptors}"):
        with suppress(OSError):
            found.add(os.readlink(link))
    return {name for name in found if name.startswith("pipe:")}
