"""The supervisor of the sandbox.

For each request on its socket it forks, which takes a fraction of the time that a new interpreter needs. The child is
confined, gives up all privileges and runs a program. The supervisor kills it at its limits together with all processes
that it has started, and answers how it ended. Input and output come as open files, of which it only reads the time of
the bridge, so a program inherits nothing about other tests. When the socket is closed, all processes end.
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
from .usage import BRIDGE_FACTOR, OPEN_FILES, SCRATCH_MIB, WATCH_S, Usage

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any, NoReturn

M_ARENA_MAX = -8
SPARE_ADDRESSES = 8 << 30
"""Bytes that a program may reserve beyond its memory, as for libraries and the stacks of threads."""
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
            request = marshal.loads(message)
            if "imports" in request:
                self.control.send(repr(self.import_confined(request["imports"])).encode())
                continue
            for module in request["modules"]:
                try:
                    __import__(module)
                except ImportError:  # the program will get the same error
                    continue
            self.control.send(repr(self.run(request, list(memoryview(attached[0][2]).cast("i")))).encode())

    def import_confined(self, statements: str) -> bool:
        """Run import statements in a thread that is confined as a program is. Return whether they have succeeded."""
        import threading

        succeeded = threading.Event()

        def run() -> None:
            self.walls.confine_thread()
            exec(statements, {})
            succeeded.set()

        self.walls.prepare_to_start()
        thread = threading.Thread(target=run)
        thread.start()
        thread.join()
        self.walls.clean_up()
        return succeeded.is_set()

    def run(self, request: dict[str, Any], files: list[int]) -> tuple[int, str]:
        """Return the exit status of a program, and why it was stopped."""
        main = entry_point(request["program"])
        hear, tell = os.pipe()
        gc.freeze()  # a collection in the child would copy all pages
        program = self.walls.fork()
        if program == 0:
            self.become_program(main, request, files, tell)
        os.close(tell)
        started = marshal.loads(os.read(hear, 4096))
        os.close(hear)
        if isinstance(started, str):
            raise OSError(started)
        try:
            stopped = self.watch(program, Usage(request, program, started, files))
        finally:
            self.walls.kill(program)
        _, status = os.waitpid(program, 0)
        for file in files:
            os.close(file)
        self.walls.clean_up()
        return os.waitstatus_to_exitcode(status), stopped

    def watch(self, program: int, usage: Usage) -> str:
        """Wait until the program ends, or exceeds a limit. Return that limit, or an empty string."""
        closed = select.poll()
        closed.register(self.control, select.POLLIN)
        reason = ""
        while not reason and not closed.poll(0) and not ends_within(program, WATCH_S):
            reason = self.walls.excess(program, usage)
        return reason

    def become_program(self, main: Callable[[], int], request: dict[str, Any], files: list[int], tell: int) -> NoReturn:
        """Write the CPU time so far to `tell`, and run the program. If it cannot be confined, write the reason."""
        status = 1
        try:
            try:
                self.confine(request, files)
            except (OSError, ValueError) as error:
                os.write(tell, marshal.dumps(str(error)))
            else:
                os.write(tell, marshal.dumps(time.process_time()))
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
        limit_resources(request)


def limit_resources(request: dict[str, Any]) -> None:
    """Set the kernel's limits, which hold between two checks of `Usage`. They count more than it does: all addresses as
    memory, and every file as output. So they are wider."""
    cpu_s = request["cpu_s"] * (1 + BRIDGE_FACTOR if request["tests_apart"] else 1)
    for kind, wanted in (
        (resource.RLIMIT_CPU, math.ceil(cpu_s) + 1),
        (resource.RLIMIT_AS, request["memory"] + SPARE_ADDRESSES),
        (resource.RLIMIT_DATA, request["memory"] + SPARE_ADDRESSES),  # in place of that of the verifier's worker
        (resource.RLIMIT_FSIZE, max(request["output"], SCRATCH_MIB << 20)),
        (resource.RLIMIT_NOFILE, OPEN_FILES),
        (resource.RLIMIT_CORE, 0),
    ):
        _, hard = resource.getrlimit(kind)
        limit = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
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
