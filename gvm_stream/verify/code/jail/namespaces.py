"""Confines programs with namespaces. They get a file system, process ids and a network of their own."""

from __future__ import annotations

import ctypes
import os
import resource

from .kernel import LIBC, PR_SET_PDEATHSIG, SeccompFilter, check, drop_capabilities, prctl, signal
from .usage import SCRATCH_FILES, SCRATCH_MIB, THREADS, Usage, all_processes

CLONE_NEWNS, CLONE_NEWIPC, CLONE_NEWUSER, CLONE_NEWPID, CLONE_NEWNET = 0x20000, 1 << 27, 1 << 28, 1 << 29, 1 << 30
MS_RDONLY, MS_NOSUID, MS_NODEV, MS_NOEXEC, MS_BIND, MS_REC, MS_PRIVATE = 1, 2, 4, 8, 0x1000, 0x4000, 0x40000
MS_REMOUNT, MNT_DETACH = 0x20, 2
AT_FDCWD, AT_RECURSIVE, MOUNT_ATTR_RDONLY, SYS_MOUNT_SETATTR = -100, 0x8000, 1, 442
NOBODY = 65534
RESERVED_PIDS = 300
"""Process ids that the kernel gives out only once."""
SHARED_MEMORY = "/dev/shm"
DESCRIPTOR_LINKS = {"/dev/fd": "", "/dev/stdin": "0", "/dev/stdout": "1", "/dev/stderr": "2"}
LINUX = tuple(int(part) for part in os.uname().release.replace("-", ".").split(".")[:2] if part.isdigit())


class Namespaces:
    def __init__(self, scratch: str, visible: list[str], system_calls: SeccompFilter) -> None:
        """Go on as the first process in new namespaces. There the file system has only the `visible` paths and is
        read-only, and no network device is up. The first of these paths is the folder that has `scratch` in it."""
        self._scratch = scratch
        self._own_shared_memory = not any(path.startswith(SHARED_MEMORY) for path in visible)
        _become_first_process()
        _limit_process_ids()
        _build_root(scratch, visible)
        _change_root(scratch)
        _make_read_only()
        self._own_processes = os.open("/proc/self/ns/pid", os.O_RDONLY)
        system_calls.load()  # programs inherit it, which saves a quarter of the time of a small test

    def prepare_to_start(self) -> None:
        """Leave the namespace of the last program, or the kernel makes neither a thread nor a second namespace."""
        check(LIBC.setns(self._own_processes, CLONE_NEWPID), "setns")

    def confine_thread(self) -> None:
        drop_capabilities()

    def fork(self) -> int:
        self.prepare_to_start()
        check(LIBC.unshare(CLONE_NEWPID), "unshare")
        return os.fork()

    def enter(self) -> None:
        check(LIBC.unshare(CLONE_NEWNS | CLONE_NEWIPC), "unshare")
        only_processes = "subset=pid" if LINUX >= (5, 8) else ""
        mount("proc", "/proc", MS_RDONLY | MS_NOSUID | MS_NODEV | MS_NOEXEC, only_processes)
        mount("tmpfs", self._scratch, MS_NOSUID | MS_NODEV, f"size={SCRATCH_MIB}m,nr_inodes={SCRATCH_FILES},mode=700")
        if self._own_shared_memory:  # multiprocessing keeps its locks there
            mount(self._scratch, SHARED_MEMORY, MS_BIND)
        resource.setrlimit(resource.RLIMIT_NPROC, (THREADS, THREADS))
        drop_capabilities()

    def excess(self, program: int, usage: Usage) -> str:
        return usage.excess([process for process in all_processes() if process != 1])

    def kill(self, program: int) -> None:
        os.kill(program, signal.SIGKILL)  # a namespace ends with its first process

    def clean_up(self) -> None:
        """The scratch folder has ended with its namespace."""


def _become_first_process() -> None:
    user, group = os.getuid(), os.getgid()
    check(LIBC.unshare(CLONE_NEWUSER | CLONE_NEWPID | CLONE_NEWNET | CLONE_NEWNS), "unshare")
    write("/proc/self/setgroups", "deny")
    write("/proc/self/uid_map", f"{NOBODY} {user} 1")
    write("/proc/self/gid_map", f"{NOBODY} {group} 1")
    if first := os.fork():
        os._exit(os.waitpid(first, 0)[1] != 0)
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    mount("none", "/", MS_REC | MS_PRIVATE)
    mount("proc", "/proc", MS_NOSUID | MS_NODEV | MS_NOEXEC)


def _limit_process_ids() -> None:
    """Make the kernel refuse further processes in this namespace, because root is exempt from RLIMIT_NPROC."""
    if LINUX < (6, 14):  # pid_max is that of the whole machine
        return
    try:  # os.access cannot tell, since it ignores our capabilities in the namespace
        write("/proc/sys/kernel/pid_max", str(RESERVED_PIDS + THREADS))
    except OSError:  # a container may forbid it, and the supervisor still counts the processes
        return


def _build_root(root: str, visible: list[str]) -> None:
    """Mount a file system at `root` in which the `visible` paths are what they are outside."""
    mount("tmpfs", root, MS_NOSUID | MS_NODEV, "mode=755")
    real = {path: os.path.realpath(path) for path in visible}
    for path in _outermost([*real.values(), "/proc"]):
        if os.path.isdir(path):
            os.makedirs(root + path)
        else:
            os.makedirs(os.path.dirname(root + path), exist_ok=True)
            write(root + path, "")
        mount(path, root + path, MS_BIND | MS_REC)
    links = {path: real[path] for path in _outermost([*visible, *real.values()]) if real.get(path, path) != path}
    links |= {path: f"/proc/self/fd/{number}" for path, number in DESCRIPTOR_LINKS.items()}
    for path, target in links.items():
        os.makedirs(os.path.dirname(root + path), exist_ok=True)
        os.symlink(target, root + path)
    os.makedirs(root + SHARED_MEMORY, exist_ok=True)


def _change_root(root: str) -> None:
    """Make `root` the root of the namespace, and drop all other mounts."""
    os.chdir(root)
    check(LIBC.pivot_root(b".", b"."), "pivot_root")
    check(LIBC.umount2(b".", MNT_DETACH), "umount")
    os.chdir("/")


def _outermost(paths: list[str]) -> list[str]:
    folders = tuple(f"{path}/" for path in paths)
    return [path for path in dict.fromkeys(paths) if not path.startswith(folders)]


def _make_read_only() -> None:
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
        LIBC.mount(None, target, None, MS_REMOUNT | MS_BIND | MS_RDONLY | kept, None)
    for target in reachable:
        if not os.statvfs(target).f_flag & MS_RDONLY:
            raise OSError(f"{os.fsdecode(target)} cannot be made read-only")


def mount(source: str, target: str, flags: int, options: str = "") -> None:
    """`source` is a kind of file system, or the path of a bind mount."""
    kind = os.fsencode(source)
    check(LIBC.mount(kind, os.fsencode(target), kind, flags, options.encode()), f"mount {target}")


def write(path: str, text: str) -> None:
    with open(path, "w") as file:
        file.write(text)
