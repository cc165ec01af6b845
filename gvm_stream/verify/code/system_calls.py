"""The system calls that programs may make, as a seccomp filter. All others fail.

Namespaces and Landlock decide which files a program can open. The filter closes the ways around them, such as keyrings,
io_uring and tracing. Landlock leaves more of these open: sockets, the modes and times of files, and other processes'
limits and priorities.
"""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Iterator

from gvm_stream.common.processes.system import memory_file
from gvm_stream.verify.code.jail.kernel import PR_SET_DUMPABLE, PR_SET_PDEATHSIG

HARMLESS = """
    read readv pread64 preadv preadv2 write writev pwrite64 pwritev pwritev2 lseek sendfile copy_file_range
    close close_range dup dup2 dup3 pipe pipe2 eventfd2 ftruncate fsync fdatasync flock fadvise64
    stat lstat fstat newfstatat statx statfs fstatfs access faccessat faccessat2 readlink readlinkat getdents64
    getcwd chdir fchdir rmdir unlink unlinkat rename renameat renameat2 link linkat symlink symlinkat
    poll ppoll select pselect6 epoll_create1 epoll_ctl epoll_wait epoll_pwait
    sendto sendmsg recvfrom recvmsg shutdown getsockname getpeername getsockopt setsockopt
    brk mmap mremap munmap mprotect madvise msync
    fork vfork execve wait4 waitid exit exit_group futex set_robust_list set_tid_address rseq arch_prctl sched_yield
    rt_sigaction rt_sigprocmask rt_sigreturn rt_sigpending rt_sigsuspend rt_sigtimedwait sigaltstack restart_syscall
    time gettimeofday clock_gettime clock_getres nanosleep clock_nanosleep pause alarm getitimer setitimer
    getpid getppid gettid getpgrp getuid geteuid getgid getegid getgroups getresuid getresgid
    getrandom getrlimit setrlimit getrusage times sysinfo uname getcpu
""".split()  # noqa: SIM905
SIGNALS = ["kill", "tkill", "tgkill"]
HARMLESS_IN_NAMESPACES = """
    open openat truncate mkdir mkdirat umask chmod fchmod fchmodat utimensat listxattr flistxattr llistxattr
    ioctl fcntl setsid setpgid getsid getpgid prlimit64 sched_getaffinity
    socketpair bind listen accept accept4 connect
""".split()  # noqa: SIM905
OF_THE_SUPERVISOR = ["mount", "setns", "capset"]
"""In namespaces the supervisor is under the filter, too. A program lacks the capabilities that these calls need."""

ALL_BITS = 0xFFFFFFFF
NEW_NAMESPACES, NEW_USER_NAMESPACE = 0x7E020000, 0x10000000
SOCKET_TYPE = 0xF
OWNER_RIGHTS = 0o700

Condition = tuple[int, int, int]
"""The position of an argument, a mask, and the value that the masked argument must have."""


def compile_filter(*, namespaces: bool, signals: bool) -> bytes:
    """Return the filter for programs in namespaces or under Landlock. They may send `signals` if these cannot reach
    other processes. Raise OSError if libseccomp is missing."""
    try:
        import pyseccomp as seccomp
    except RuntimeError:
        raise OSError("libseccomp is missing; install the system package libseccomp2 or libseccomp") from None

    rules = seccomp.SyscallFilter(seccomp.ERRNO(errno.ENOSYS))  # on which libc tries an older call
    further = [*HARMLESS_IN_NAMESPACES, *OF_THE_SUPERVISOR] if namespaces else []
    for name in (*HARMLESS, *(SIGNALS if signals else ()), *further):
        rules.add_rule(seccomp.ALLOW, name)
    for name, (position, mask, value) in _conditional(namespaces=namespaces):
        rules.add_rule(seccomp.ALLOW, name, seccomp.Arg(position, seccomp.MASKED_EQ, mask, value))
    if not namespaces:
        rules.add_rule(seccomp.ERRNO(errno.EPERM), "socket")
    with memory_file() as file:
        rules.export_bpf(file)
        file.seek(0)
        return file.read()


def _conditional(*, namespaces: bool) -> Iterator[tuple[str, Condition]]:
    """Yield the calls that are allowed with certain arguments. One of the conditions of a call has to hold."""
    import fcntl
    import termios

    yield "clone", (0, NEW_NAMESPACES, 0)
    yield "prctl", (0, ALL_BITS, PR_SET_DUMPABLE)
    if namespaces:
        yield "prctl", (0, ALL_BITS, PR_SET_PDEATHSIG)
        yield "unshare", (0, NEW_USER_NAMESPACE, 0)  # the only one that needs no capability
        for family in (socket.AF_UNIX, socket.AF_INET, socket.AF_INET6):  # some others have no namespaces
            yield "socket", (0, ALL_BITS, family)
        return
    # Before Linux 6.2, Landlock lets O_TRUNC empty a file that is not opened for writing.
    for name, flags in (("open", 1), ("openat", 2)):
        yield name, (flags, os.O_ACCMODE | os.O_TRUNC, os.O_RDONLY)
        yield name, (flags, os.O_ACCMODE, os.O_WRONLY)
        yield name, (flags, os.O_ACCMODE, os.O_RDWR)
    # The supervisor must be able to measure and remove every folder.
    yield "mkdir", (1, OWNER_RIGHTS, OWNER_RIGHTS)
    yield "mkdirat", (2, OWNER_RIGHTS, OWNER_RIGHTS)
    yield "umask", (0, OWNER_RIGHTS, 0)
    yield "socketpair", (1, SOCKET_TYPE, socket.SOCK_STREAM)  # a datagram can be sent to any address
    for name in ("prlimit64", "sched_getaffinity", "getpgid", "getsid"):
        yield name, (0, ALL_BITS, 0)  # this process
    for request in (termios.TCGETS, termios.FIONBIO, termios.FIONREAD, termios.FIOCLEX, termios.FIONCLEX):
        yield "ioctl", (1, ALL_BITS, request)
    for command in ("DUPFD", "DUPFD_CLOEXEC", "GETFD", "SETFD", "GETFL", "SETFL", "GETLK", "SETLK", "SETLKW"):
        yield "fcntl", (1, ALL_BITS, getattr(fcntl, f"F_{command}"))
