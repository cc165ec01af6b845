"""How the processes of a run find their allocator with `stream.address = "auto"`: by their `run.dir`.

An allocator listens on an abstract Unix socket that is named after its run directory. So there is no port to choose or
to pass on, the name is the same after a restart, and it never leads to another run. The kernel frees it however the
allocator ends.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path

from msgspec.structs import replace

from gvm_stream.common.files import numbered_folders
from gvm_stream.config.stream import AUTO, USUAL_ADDRESS, StreamSection

HAS_ABSTRACT_SOCKETS = sys.platform == "linux"


class FolderAddress(str):
    """The absolute path of a run directory, in the place of an address. No configuration can give one."""


def located(stream: StreamSection, folder: str | Path) -> StreamSection:
    """Return `stream` with the address of the allocator of `folder` in the place of `auto`."""
    if stream.address != AUTO:
        return stream
    return replace(stream, address=FolderAddress(os.path.realpath(folder)) if HAS_ABSTRACT_SOCKETS else USUAL_ADDRESS)


def endpoint_of(folder: str | Path) -> str:
    """Return the socket of the allocator of `folder`, as ZeroMQ names it."""
    return f"ipc://{_name(folder)}"


def has_allocator(folder: Path) -> bool:
    """Return whether the allocator of `folder` runs on this machine. A trial connection would count as an intruder."""
    with suppress(OSError):
        return _name(folder).encode() in Path("/proc/net/unix").read_bytes()
    return False


def runs_in_progress(wanted: Path) -> list[Path]:
    """Return those of `wanted` and of the numbered folders beside it whose allocator runs on this machine."""
    return [folder for folder in numbered_folders(wanted) if has_allocator(folder)]


def _name(folder: str | Path) -> str:
    return f"@gvm-stream-{blake2b(os.fsencode(os.path.realpath(folder)), digest_size=16).hexdigest()}"
