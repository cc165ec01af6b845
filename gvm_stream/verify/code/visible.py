"""The files that programs can read: the interpreter and its libraries."""

from __future__ import annotations

import functools
import os
import site
import sys
import sysconfig

SYSTEM = (
    "/lib",
    "/lib64",
    "/usr/lib",
    "/usr/lib64",
    "/usr/local/lib",
    "/usr/share/zoneinfo",
    "/etc/alternatives",  # Debian's numpy finds its BLAS through these links
    "/etc/ld.so.cache",
    "/etc/localtime",
    "/dev/random",
    "/dev/urandom",
    "/dev/zero",
)


@functools.cache
def libraries() -> list[str]:
    """Return the folders of installed packages. A project that is installed as editable is not in them, and its data
    stay hidden."""
    own = site.getsitepackages()
    named = ("site-packages", "dist-packages")
    folders = [folder for folder in sys.path if folder in own or os.path.basename(folder) in named]
    return [os.path.abspath(folder) for folder in folders if os.path.isdir(folder)]


@functools.cache
def readable_paths() -> list[str]:
    interpreter = (
        sys.executable,
        sysconfig.get_path("stdlib"),
        os.path.join(sys.base_exec_prefix, "lib"),
        os.path.join(sys.base_exec_prefix, sys.platlibdir),
        os.path.join(sys.prefix, "pyvenv.cfg"),
    )
    return [os.path.abspath(path) for path in (*SYSTEM, *interpreter, *libraries()) if os.path.exists(path)]
