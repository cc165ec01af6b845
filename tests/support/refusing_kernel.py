"""Runs a command under a seccomp filter that refuses system calls, as older and sandboxed kernels do.

    python refusing_kernel.py CALL,CALL,... ERRNO [--user] COMMAND ...

With `--user`, root gives way to a user who has no entry in /etc/passwd, as in many containers.
"""

import ctypes
import errno
import os
import platform
import struct
import sys

NUMBERS = {
    "pidfd_send_signal": (424, 424),
    "pidfd_open": (434, 434),
    "landlock_create_ruleset": (444, 444),
    "mount_setattr": (442, 442),
    "memfd_create": (319, 279),
    "unshare": (272, 97),
    "setns": (308, 268),
    "prctl": (157, 167),
    "adjtimex": (159, 171),
    "clock_adjtime": (305, 266),
}
"""On x86_64 and on aarch64."""
OLD_KERNEL = "pidfd_open,pidfd_send_signal,memfd_create,mount_setattr"
NO_NAMESPACES = f"{OLD_KERNEL},unshare,setns,adjtimex,clock_adjtime"
NO_CONFINEMENT = "unshare,landlock_create_ruleset"
USER = 54321


def wrapper(calls: str, error: str = "ENOSYS", *, user: bool = False) -> list[str]:
    return [sys.executable, "-I", __file__, calls, error, *["--user"] * user]


def refuse(calls: list[str], error: int) -> None:
    load_number, jump_if_equal, end, fail, allow = 0x20, 0x15, 0x06, 0x50000, 0x7FFF0000
    steps = [(load_number, 0, 0, 0)]
    for call in calls:
        steps += [(jump_if_equal, 0, 1, NUMBERS[call][platform.machine() == "aarch64"]), (end, 0, 0, fail | error)]
    steps.append((end, 0, 0, allow))
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    libc, no_new_privileges, seccomp = ctypes.CDLL(None), 38, 22
    assert libc.prctl(no_new_privileges, 1, 0, 0, 0) == 0
    assert libc.prctl(seccomp, 2, struct.pack("HP", len(steps), ctypes.addressof(code)), 0, 0) == 0


if __name__ == "__main__":
    names, error_name, *command = sys.argv[1:]
    refuse([name for name in names.split(",") if name], getattr(errno, error_name))
    if command[0] == "--user":
        del command[0]
        if os.getuid() == 0:
            os.setgroups([])
            os.setgid(USER)
            os.setuid(USER)
    os.execv(command[0], command)
