"""The processes of the verifier pool. A template process imports what the rules need and forks workers, so that each
worker starts within milliseconds.

    python -m gvm_stream.verify.worker SOCKET [OUTPUT]

The template reads frames from its standard input: first the settings, then the kinds of verifiers for which it
prepares, each with whether programs get namespaces. Each connection to SOCKET gets a worker of its own. This process
answers frames of items with one frame per verdict, in order, and sends each as soon as it is known. An item that takes
longer than `timeout_s` of wall-clock or CPU time ends its worker. When standard input ends, all workers are killed and
reaped, the folder of SOCKET is removed, and the template ends. What workers print goes to the file OUTPUT.
"""

from __future__ import annotations

import contextlib
import faulthandler
import math
import os
import resource
import select
import shutil
import signal
import socket
import sys
import time
from io import FileIO
from pathlib import Path

import msgspec
import psutil

from gvm_stream.config import VerifierSection
from gvm_stream.config.verifier import functions_of, named_keys
from gvm_stream.errors import ConfigError
from gvm_stream.verify import scoring
from gvm_stream.verify.captured_output import Output
from gvm_stream.verify.code.confinement import confinement
from gvm_stream.verify.frames import READY, frame, frame_without_secrets, read_frame
from gvm_stream.verify.parts.messages import Greeting, PartCall, Service, time_limit
from gvm_stream.verify.python_and_http import called, own_verifier
from gvm_stream.verify.reward_function import FunctionForms, function_forms, load_functions
from gvm_stream.verify.script_main import become_main
from gvm_stream.verify.verdict import VerifyItem

REAP_S = 0.5
"""Longest time for which a worker that has ended stays a zombie, in seconds."""
TIMER_S = 0.005
"""Items that begin within this many seconds share a timer, whose thread costs more than a simple verdict."""
_WARM_UP = (("\\frac{1}{2}", "so $\\boxed{0.5}$"), ("x^2+1", "\\boxed{1+x^2}"), ("(1, 2]", "the answer is $[1, 2)$"))


def main() -> None:
    inbox = FileIO(0)
    settings = msgspec.msgpack.decode(read_frame(inbox) or b"", type=VerifierSection)
    _limit_memory(settings.memory_mib)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(sys.argv[1])
        listener.listen(128)
        os.write(1, READY)
        serve_forks(settings, inbox, listener, *sys.argv[2:])
    shutil.rmtree(Path(sys.argv[1]).parent, ignore_errors=True)  # the parent may have ended without removing it


def serve_forks(settings: VerifierSection, inbox: FileIO, listener: socket.socket, log: str = "") -> None:
    output = Output(log, named_keys(settings))
    workers: set[int] = set()
    kinds: set[str] = set()
    while True:
        readable, _, _ = select.select([inbox.fileno(), listener.fileno(), output.pipe], [], [], REAP_S)
        workers -= _reap(workers)
        output.save()
        if inbox.fileno() in readable:
            content = read_frame(inbox)
            if content is None:
                break
            kind = msgspec.msgpack.decode(content, type=str)
            prepare_template(settings, kind)
            kinds.add(kind)
        elif listener.fileno() in readable:
            connection, _ = listener.accept()
            worker = os.fork()
            if worker == 0:
                try:
                    if settings.runs_user_code:  # so that the processes which it starts end with it
                        os.setpgrp()
                    listener.close()
                    inbox.close()
                    output.capture()
                    work(settings, kinds, connection)
                finally:
                    os._exit(0)
            connection.close()
            workers.add(worker)
    for worker in workers:
        os.kill(worker, signal.SIGKILL)
    for worker in workers:
        os.waitpid(worker, 0)
        _kill_group(worker)


def prepare_template(settings: VerifierSection, kind: str) -> None:
    """Load the imports and fill the caches of a verifier once, so that no item has to wait for them. Computer algebra
    takes a second."""
    if kind == "math":
        from math_verify import parse

        parse("$\\frac{1}{2}$", parsing_timeout=None)  # only some answers use it
        settings = msgspec.structs.replace(settings, kind="math", weights={}, functions={}, answer_marker="")
        for answer, response in _WARM_UP:
            scoring.judge(settings, VerifyItem(answer=answer, response=response))
    elif kind == "code":
        confinement()
    elif kind == "reasoning_gym":
        import reasoning_gym  # noqa: F401


def work(settings: VerifierSection, kinds: set[str], connection: socket.socket) -> None:
    """Be a worker or a service, as the first frame says. What the user's modules load does not count as its memory."""
    with connection.makefile("rb", buffering=0) as stream:
        service = msgspec.msgpack.decode(read_frame(stream) or b"", type=Service | None)
    before = _data_bytes()
    limit, hard = resource.getrlimit(resource.RLIMIT_DATA)

    def set_limit(size: int) -> None:
        with contextlib.suppress(ValueError, OSError):  # the template has warned
            resource.setrlimit(resource.RLIMIT_DATA, (size, hard))

    def loaded() -> None:
        if limit != hard and not (service and "reward_model" in service.parts):
            set_limit(limit + _data_bytes() - before)

    set_limit(hard)
    become_main([path for path, _ in functions_of(settings).values()])
    if service:
        from gvm_stream.verify.parts.service import serve

        serve(settings, service, connection, loaded)
    else:
        forms = prepare_worker(settings, kinds)
        loaded()
        judge_for(settings, connection, forms)


def prepare_worker(settings: VerifierSection, kinds: set[str]) -> FunctionForms | None:
    """Import the user's own modules. This must happen after the fork, because they may have threads and connections."""
    with contextlib.suppress(ConfigError):  # the verdicts will say so
        if ":" in settings.kind:
            own_verifier(settings)
        if "python" in kinds:
            load_functions(settings)
            return function_forms(settings)
    return None


def judge_for(settings: VerifierSection, connection: socket.socket, forms: FunctionForms | None = None) -> None:
    """Greet, and judge the items that arrive on a connection until it ends."""
    decoder, first = msgspec.msgpack.Decoder(list[VerifyItem] | PartCall), True
    keys = named_keys(settings)
    with open(os.devnull, "w") as nowhere, connection.makefile("rwb") as stream:
        stream.write(frame(Greeting(os.getpid(), *(forms or FunctionForms()))))
        stream.flush()
        while (content := read_frame(stream)) is not None:
            armed_at, jobs = -math.inf, decoder.decode(content)
            for job in jobs if isinstance(jobs, list) else [jobs]:
                if time.monotonic() - armed_at > TIMER_S:
                    if not settings.runs_user_code:  # processes that it starts and keeps would inherit the limit
                        _limit_cpu(settings.timeout_s)
                    armed_at, limit = time.monotonic(), time_limit(settings, job, first=first)
                    faulthandler.dump_traceback_later(limit + TIMER_S, exit=True, file=nowhere)
                result = called(settings, job) if isinstance(job, PartCall) else scoring.judge(settings, job)
                stream.write(frame_without_secrets(result, *keys) if settings.runs_user_code else frame(result))
                stream.flush()
                first = False
            faulthandler.cancel_dump_traceback_later()


def _data_bytes() -> int:
    return int(getattr(psutil.Process().memory_info(), "data", 0))


def _limit_memory(mib: int) -> None:
    """Limit the memory of this process, so that a number with a billion digits does not exhaust that of the machine."""
    _, hard = resource.getrlimit(resource.RLIMIT_DATA)
    limit = mib << 20 if hard == resource.RLIM_INFINITY else min(mib << 20, hard)
    try:
        resource.setrlimit(resource.RLIMIT_DATA, (limit, hard))
    except (ValueError, OSError) as error:
        sys.stderr.write(f"warning: this system refuses the limit verifier.memory_mib = {mib}: {error}\n")


def _limit_cpu(seconds: float) -> None:
    """Limit the further CPU time of this process. The kernel counts whole seconds, so the limit is rounded up, and that
    of the wall clock is finer."""
    _, hard = resource.getrlimit(resource.RLIMIT_CPU)
    limit = math.ceil(time.process_time() + seconds) + 1
    resource.setrlimit(resource.RLIMIT_CPU, (limit if hard == resource.RLIM_INFINITY else min(limit, hard), hard))


def _reap(workers: set[int]) -> set[int]:
    """Reap the workers that have ended, kill the processes that they have left behind, and return the workers."""
    ended = {worker for worker in workers if os.waitpid(worker, os.WNOHANG)[0] == worker}
    for worker in ended:
        _kill_group(worker)
    return ended


def _kill_group(worker: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(worker, signal.SIGKILL)


if __name__ == "__main__":
    main()
