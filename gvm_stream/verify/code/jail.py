"""The supervisor of the sandbox. `sandbox.py` starts this file as a script, which uses only the standard library.

    python -I jail.py SOCKET SCRATCH isolate|plain

For each request on the socket it forks, which takes a fraction of the time that a new interpreter needs. The child gets
new namespaces, gives up all privileges and runs a program. The supervisor kills it at its limits together with all
processes that it has started, and answers how it ended. Input and output come as open files that the supervisor never
reads, so a program inherits nothing about other tests. When the socket is closed, all processes end.
"""

from __future__ import annotations

import atexit
import builtins
import contextlib
import ctypes
import functools
import gc
import json
import math
import os
import resource
import select
import signal
import socket
import sys
import time
from types import CodeType, ModuleType

TYPE_CHECKING = False  # importing typing would take as long as several tests
if TYPE_CHECKING:
    from typing import Any, NoReturn

LIBC = ctypes.CDLL(None, use_errno=True)
PRCTL, MOUNT, UNSHARE, CAPSET = LIBC.prctl, LIBC.mount, LIBC.unshare, LIBC.capset
PR_SET_PDEATHSIG, PR_SET_CHILD_SUBREAPER, PR_SET_NO_NEW_PRIVS = 1, 36, 38
CLONE_NEWNS, CLONE_NEWIPC, CLONE_NEWUSER, CLONE_NEWPID, CLONE_NEWNET = 0x20000, 1 << 27, 1 << 28, 1 << 29, 1 << 30
MS_RDONLY, MS_NOSUID, MS_NODEV, MS_NOEXEC, MS_BIND, MS_REC, MS_PRIVATE = 1, 2, 4, 8, 0x1000, 0x4000, 0x40000
MS_REMOUNT = 0x20
AT_FDCWD, AT_RECURSIVE, MOUNT_ATTR_RDONLY, SYS_MOUNT_SETATTR = -100, 0x8000, 1, 442
M_ARENA_MAX = -8
NO_CAPABILITIES = (ctypes.c_uint32 * 2)(0x20080522, 0), (ctypes.c_uint32 * 6)()
NOBODY = 65534
PROCESSES = 64
"""Largest number of processes of a program in namespaces."""
RESERVED_PIDS = 300
"""Process ids that the kernel gives out only once."""
WATCH_S = 0.02
"""Time between two checks of a program's usage, in seconds."""
SCRATCH_MIB = 16
OPEN_FILES = 64
SHARED_MEMORY = "/dev/shm"


class JailSupervisor:
    def __init__(self, control: socket.socket, scratch: str, *, isolated: bool) -> None:
        self.control, self.scratch, self.isolated = control, scratch, isolated
        self.namespace = os.open("/proc/self/ns/pid", os.O_RDONLY) if isolated else -1
        self.own_shared_memory = os.path.isdir(SHARED_MEMORY) and not any(
            path.startswith(SHARED_MEMORY) for path in (scratch, __file__, *sys.path)
        )

    def serve(self) -> None:
        while True:
            message, files, _, _ = socket.recv_fds(self.control, 1 << 16, 3)
            if not message:
                return
            request = json.loads(message)
            for module in request["modules"]:
                with contextlib.suppress(ImportError):  # the program will get the same error
                    __import__(module)
            if os.path.dirname(request["program"]) == os.path.dirname(__file__):
                compiled(request["program"])  # once; other programs are compiled within their limits
            self.control.send(json.dumps(self.run(request, files)).encode())

    def run(self, request: dict[str, Any], files: list[int]) -> tuple[int, str, float, float]:
        """Return the exit status of a program, why it was stopped, and its CPU and wall time in seconds."""
        if self.isolated:
            check(LIBC.setns(self.namespace, CLONE_NEWPID), "setns")  # or the kernel makes no second one
            check(UNSHARE(CLONE_NEWPID), "unshare")
        hear, tell = os.pipe()
        gc.freeze()  # a collection in the child would copy all pages
        program = os.fork()
        if program == 0:
            self.become_program(request, files, tell)
        try:
            for file in (*files, tell):
                os.close(file)
            started = json.loads(os.read(hear, 4096))
            os.close(hear)
            if isinstance(started, str):
                raise OSError(started)
            start_cpu_s, start = started
            stopped = self.watch(program, start_cpu_s + request["cpu_s"], start + request["wall_s"])
            _, status, used = os.wait4(program, 0)
        finally:
            if not self.isolated:  # in a namespace they end with its first process
                end_descendants()
        cpu_s = used.ru_utime + used.ru_stime - start_cpu_s
        return os.waitstatus_to_exitcode(status), stopped, cpu_s, time.monotonic() - start

    def watch(self, program: int, max_cpu_s: float, deadline: float) -> str:
        """Wait for the end of the program. If it exceeds a limit together with all processes that it has started, kill
        it. Return the reason, or an empty string if it ended by itself."""
        closed = select.poll()
        closed.register(self.control, select.POLLIN)
        reason = ""
        while not reason and not closed.poll(0) and not ends_within(program, WATCH_S):
            processes, cpu_s = usage() if self.isolated else (0, 0.0)
            if time.monotonic() > deadline:
                reason = "out of time"
            elif processes > PROCESSES:
                reason = "too many processes"
            elif cpu_s > max_cpu_s:
                reason = "out of CPU time"
        os.kill(program, signal.SIGKILL)
        return reason

    def become_program(self, request: dict[str, Any], files: list[int], tell: int) -> NoReturn:
        """Write to `tell` when the program starts, and run it. If it cannot be confined, write the reason instead."""
        status = 1
        try:
            try:
                self.confine(request, files)
            except (OSError, ValueError) as error:
                os.write(tell, json.dumps(str(error)).encode())
            else:
                os.write(tell, json.dumps((time.process_time(), time.monotonic())).encode())
                os.closerange(3, max(tell, self.control.detach()) + 1)
                status = run_as_main(request["program"])
        finally:
            os._exit(status)

    def confine(self, request: dict[str, Any], files: list[int]) -> None:
        os.setsid()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
        if self.isolated:
            check(UNSHARE(CLONE_NEWNS | CLONE_NEWIPC), "unshare")
            mount("proc", "/proc", MS_RDONLY | MS_NOSUID | MS_NODEV | MS_NOEXEC)
            mount("tmpfs", self.scratch, MS_NOSUID | MS_NODEV, f"size={SCRATCH_MIB}m,nr_inodes=1024,mode=700")
            if self.own_shared_memory:  # multiprocessing keeps its locks there
                mount(self.scratch, SHARED_MEMORY, MS_BIND)
            check(CAPSET(*NO_CAPABILITIES), "capset")
            resource.setrlimit(resource.RLIMIT_NPROC, (PROCESSES, PROCESSES))
        prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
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


@functools.cache
def compiled(path: str) -> CodeType:
    with open(path, "rb", buffering=0) as file:
        return compile(file.read(), path, "exec", dont_inherit=True)


def run_as_main(path: str) -> int:
    """Do what `python PATH` does, and return the exit status. Only the program's own objects are finalized, because
    taking the whole interpreter down takes longer than all the rest of a small test."""
    module = sys.modules["__main__"] = ModuleType("__main__")
    scope = vars(module)
    scope.update(__file__=path, __builtins__=builtins)
    sys.argv = [path]
    status = 0
    try:
        exec(compiled(path), scope)
    except SystemExit as end:
        if isinstance(end.code, int | None):
            status = (end.code or 0) & 255
        else:
            os.write(2, f"\n{end.code}".encode(errors="replace"))
            return 1
    except BaseException as error:
        text = " ".join(str(error.msg if isinstance(error, SyntaxError) else error)[:1000].split())
        os.write(2, f"\n{type(error).__name__}: {text}".removesuffix(": ").encode(errors="replace"))
        return 1
    if threading := sys.modules.get("threading"):
        threading._shutdown()
    atexit._run_exitfuncs()
    flush(sys.stdout)
    sys.stdout = sys.__stdout__
    # Files that were left open write what they hold. Finalizers come first, as they may use the other names.
    newest_first = reversed(scope)
    for name in sorted(newest_first, key=lambda name: not hasattr(type(scope[name]), "__del__")):
        scope[name] = None
    gc.collect()
    flush(sys.stdout)
    return status


def flush(stream: Any) -> None:  # noqa: ANN401
    with contextlib.suppress(ValueError, AttributeError):  # the program has closed or removed it
        stream.flush()


def ends_within(program: int, seconds: float) -> bool:
    """Return whether a child has ended, after a wait that the end of any child cuts short. It is not reaped."""
    signal.sigtimedwait([signal.SIGCHLD], seconds)
    return os.waitid(os.P_PID, program, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None


def usage() -> tuple[int, float]:
    """Return the number of the program's processes, and their CPU seconds with those of their reaped children."""
    others = [fields for process, fields in process_table().items() if process != 1]
    return len(others), sum(int(ticks) for fields in others for ticks in fields[11:15]) / os.sysconf("SC_CLK_TCK")


def process_table() -> dict[int, list[bytes]]:
    """Return the fields of /proc/PID/stat that follow the name, by process id."""
    found = {}
    for process in filter(str.isdigit, os.listdir("/proc")):
        with (
            contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError),  # ended, or another user's
            open(f"/proc/{process}/stat", "rb") as file,
        ):
            found[int(process)] = file.read().rpartition(b")")[2].split()
    return found


def isolate() -> None:
    """Go on as the first process in new namespaces for users, processes, network and mounts. There the file system is
    read-only, and no network device is up."""
    user, group = os.getuid(), os.getgid()
    check(UNSHARE(CLONE_NEWUSER | CLONE_NEWPID | CLONE_NEWNET | CLONE_NEWNS), "unshare")
    write("/proc/self/setgroups", "deny")
    write("/proc/self/uid_map", f"{NOBODY} {user} 1")
    write("/proc/self/gid_map", f"{NOBODY} {group} 1")
    if first := os.fork():
        os._exit(os.waitpid(first, 0)[1] != 0)
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    mount("none", "/", MS_REC | MS_PRIVATE)
    mount("proc", "/proc", MS_NOSUID | MS_NODEV | MS_NOEXEC)
    # Root is exempt from RLIMIT_NPROC. Before Linux 6.14, pid_max is that of the whole machine.
    with contextlib.suppress(OSError, ValueError):
        if tuple(map(int, os.uname().release.split(".")[:2])) >= (6, 14):
            write("/proc/sys/kernel/pid_max", str(RESERVED_PIDS + PROCESSES))
    make_read_only()


def make_read_only() -> None:
    """Make all mounts read-only, at once or, before Linux 5.12, one by one."""
    attributes = (ctypes.c_uint64 * 4)(MOUNT_ATTR_RDONLY, 0, 0, 0)
    size = ctypes.sizeof(attributes)
    if LIBC.syscall(SYS_MOUNT_SETATTR, AT_FDCWD, b"/", AT_RECURSIVE, ctypes.byref(attributes), size) == 0:
        return
    with open("/proc/self/mountinfo", "rb") as mounts:
        targets = [line.split(b" ")[4].decode("unicode_escape").encode("latin-1") for line in mounts]
    reachable = [target for target in targets if os.path.exists(target)]
    for target in reachable:  # this fails for one that another mount hides
        kept = os.statvfs(target).f_flag & (MS_NOSUID | MS_NODEV | MS_NOEXEC)
        MOUNT(None, target, None, MS_REMOUNT | MS_BIND | MS_RDONLY | kept, None)
    for target in reachable:
        if not os.statvfs(target).f_flag & MS_RDONLY:
            raise OSError(f"{os.fsdecode(target)} cannot be made read-only")


def end_descendants() -> None:
    """Kill and reap all descendants. Processes whose parents have ended become children of this process."""
    with contextlib.suppress(ChildProcessError):
        while True:
            if os.waitpid(-1, os.WNOHANG)[0] == 0:
                for child in children():
                    os.kill(child, signal.SIGKILL)
                os.waitpid(-1, 0)


def children() -> list[int]:
    try:
        with open("/proc/thread-self/children") as file:
            return [int(child) for child in file.read().split()]
    except FileNotFoundError:  # the kernel is built without it
        own = [b"%d" % os.getpid()]
        return [process for process, fields in process_table().items() if fields[1:2] == own]


def write(path: str, text: str) -> None:
    with open(path, "w") as file:
        file.write(text)


def prctl(option: int, value: int) -> None:
    check(PRCTL(option, value, 0, 0, 0), "prctl")


def mount(source: str, target: str, flags: int, options: str = "") -> None:
    """`source` is a kind of file system, or the folder of a bind mount."""
    check(MOUNT(source.encode(), target.encode(), source.encode(), flags, options.encode()), f"mount {target}")


def check(result: int, what: str) -> None:
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{what}: {os.strerror(number)}")


def main() -> None:
    control, scratch, mode = sys.argv[1:]
    try:
        write("/proc/self/oom_score_adj", "1000")
    except OSError as error:
        os.write(2, f"lacks: the out-of-memory killer does not take programs first ({error})\n".encode())
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCHLD])  # `ends_within` waits for it
    prctl(PR_SET_NO_NEW_PRIVS, 1)
    prctl(PR_SET_CHILD_SUBREAPER, 1)
    if mode == "isolate":
        isolate()
    # A thread per core, and 64 MiB of addresses per thread, would use up the limits of a program.
    for variable in ("OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS"):
        os.putenv(variable, "1")
    if hasattr(LIBC, "mallopt"):
        LIBC.mallopt(M_ARENA_MAX, 1)
    sys.setrecursionlimit(sys.getrecursionlimit() + 20)  # for the frames below those of a program
    compile("", "", "exec")  # the first call sets up the compiler
    JailSupervisor(socket.socket(fileno=int(control)), scratch, isolated=mode == "isolate").serve()
    os._exit(0)


if __name__ == "__main__":
    main()
