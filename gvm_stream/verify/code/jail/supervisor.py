"""The supervisor of the sandbox.

For each request on its socket it forks, which takes a fraction of the time that a new interpreter needs. The child is
confined, gives up all privileges and runs a program. The supervisor kills it at its limits together with all processes
that it has started, and answers how it ended. Input and output come as open files that the supervisor never reads, so a
program inherits nothing about other tests. When the socket is closed, all processes end.
"""

from __future__ import annotations

import _socket  # importing socket would take as long as several tests
import gc
import marshal
import math
import os
import resource
import select
import site
import sys
import time

from .kernel import LIBC, PR_SET_CHILD_SUBREAPER, PR_SET_NO_NEW_PRIVS, PR_SET_PDEATHSIG, SeccompFilter, prctl, signal
from .landlock import Landlock
from .namespaces import Namespaces, write
from .script import exit_status, run_as_main

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any, NoReturn

M_ARENA_MAX = -8
WATCH_S = 0.02
"""Time between two checks of a program's usage, in seconds."""
OPEN_FILES = 64
OWN_FRAMES = 30
"""Room on the stack for the frames below those of a program."""


class JailSupervisor:
    def __init__(self, control: int, scratch: str, walls: Namespaces | Landlock) -> None:
        self.control = _socket.socket(fileno=control)
        self.scratch, self.walls = scratch, walls

    def serve(self) -> None:
        while True:
            message, attached, _, _ = self.control.recvmsg(1 << 16, _socket.CMSG_LEN(3 * 4))
            if not message:
                return
            request, files = marshal.loads(message), list(memoryview(attached[0][2]).cast("i"))
            for module in request["modules"]:
                try:
                    __import__(module)
                except ImportError:  # the program will get the same error
                    continue
            self.control.send(repr(self.run(request, files)).encode())

    def run(self, request: dict[str, Any], files: list[int]) -> tuple[int, str, float, float]:
        """Return the exit status of a program, why it was stopped, and its CPU and wall time in seconds."""
        main = entry_point(request["program"])
        hear, tell = os.pipe()
        gc.freeze()  # a collection in the child would copy all pages
        program = self.walls.fork()
        if program == 0:
            self.become_program(main, request, files, tell)
        for file in (*files, tell):
            os.close(file)
        started = marshal.loads(os.read(hear, 4096))
        os.close(hear)
        if isinstance(started, str):
            raise OSError(started)
        start_cpu_s, start = started
        try:
            stopped = self.watch(program, start_cpu_s + request["cpu_s"], start + request["wall_s"])
        finally:
            self.walls.kill(program)
        _, status, used = os.wait4(program, 0)
        wall_s = time.monotonic() - start
        self.walls.clean_up()
        return os.waitstatus_to_exitcode(status), stopped, used.ru_utime + used.ru_stime - start_cpu_s, wall_s

    def watch(self, program: int, max_cpu_s: float, deadline: float) -> str:
        """Wait until the program ends, or exceeds a limit. Return that limit, or an empty string."""
        closed = select.poll()
        closed.register(self.control, select.POLLIN)
        reason = ""
        while not reason and not closed.poll(0) and not ends_within(program, WATCH_S):
            reason = "out of time" if time.monotonic() > deadline else self.walls.excess(program, max_cpu_s)
        return reason

    def become_program(self, main: Callable[[], int], request: dict[str, Any], files: list[int], tell: int) -> NoReturn:
        """Write to `tell` when the program starts, and run it. If it cannot be confined, write the reason instead."""
        status = 1
        try:
            try:
                self.confine(request, files)
            except (OSError, ValueError) as error:
                os.write(tell, marshal.dumps(str(error)))
            else:
                os.write(tell, marshal.dumps((time.process_time(), time.monotonic())))
                self.control.detach()
                os.closerange(3, OPEN_FILES)
                status = main()
        finally:
            os._exit(status)

    def confine(self, request: dict[str, Any], files: list[int]) -> None:
        os.setsid()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
        prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        self.walls.enter()
        os.chdir(self.scratch)
        for standard, file in enumerate(files):
            os.dup2(file, standard)
        for kind, limit in (
            (resource.RLIMIT_CPU, math.ceil(request["cpu_s"])),
            (resource.RLIMIT_AS, request["memory"]),
            (resource.RLIMIT_FSIZE, request["file_size"]),
            (resource.RLIMIT_NOFILE, OPEN_FILES),
            (resource.RLIMIT_CORE, 0),
        ):
            resource.setrlimit(kind, (limit, limit))


def entry_point(program: str | None) -> Callable[[], int]:
    """Return the function that runs a file, or else the job on standard input, and returns the exit status."""
    if program:
        return lambda: run_as_main(program)
    from . import runner  # only now, because each imported module makes a fork slower

    return lambda: exit_status(runner.main)


def ends_within(program: int, seconds: float) -> bool:
    """Return whether a child has ended, after a wait that the end of any child cuts short. It is not reaped."""
    signal.sigtimedwait([signal.SIGCHLD], seconds)
    return os.waitid(os.P_PID, program, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None


def renumbered(descriptor: int) -> int:
    """Give an open file the lowest free number, so that a child has few numbers to close."""
    lowest = os.dup(descriptor)
    os.close(descriptor)
    return lowest


def prepare_interpreter(libraries: list[str]) -> None:
    """Do what `site` does, without the files that add other folders to the path, such as the user's project."""
    sys.path += libraries
    site.setquit()
    site.sethelper()
    site.setcopyright()
    # A thread per core, and 64 MiB of addresses per thread, would use up the limits of a program.
    for variable in ("OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS"):
        os.putenv(variable, "1")
    if hasattr(LIBC, "mallopt"):
        LIBC.mallopt(M_ARENA_MAX, 1)
    sys.setrecursionlimit(sys.getrecursionlimit() + OWN_FRAMES)
    compile("", "", "exec")  # the first call sets up the compiler
    for function in ("capset", "syscall"):  # or every child would look them up
        getattr(LIBC, function)


def main() -> None:
    plan = marshal.loads(bytes.fromhex(sys.argv[1]))
    control, scratch = renumbered(plan["control"]), plan["scratch"]
    try:
        write("/proc/self/oom_score_adj", "1000")
    except OSError:  # a container may forbid it, and programs have a limit on memory anyway
        pass
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCHLD])  # `ends_within` waits for it
    prctl(PR_SET_NO_NEW_PRIVS, 1)
    prctl(PR_SET_CHILD_SUBREAPER, 1)
    os.umask(0o022)
    system_calls = SeccompFilter(plan["system_calls"])
    walls: Namespaces | Landlock
    if "ruleset" in plan:
        walls = Landlock(scratch, renumbered(plan["ruleset"]), system_calls)
    else:
        walls = Namespaces(scratch, plan["visible"], system_calls)
    prepare_interpreter(plan["libraries"])
    JailSupervisor(control, scratch, walls).serve()
    os._exit(0)
