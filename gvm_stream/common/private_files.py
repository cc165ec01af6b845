"""Keeps files of a run outside its directory, where only the user can read them.

A file never changes, and its name begins with a cryptographic hash of its content. So a copy of it is as good on any
host, and runs cannot disturb each other. A run directory may have been moved or copied, so no file of a run that has
started is ever deleted. Reading sets the time of a file, by which the user can find those that are no longer needed.
"""

from __future__ import annotations

import hashlib
import hmac
import logging
import os
import secrets
import tempfile
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path

from gvm_stream.common.private_folders import (
    create_parents,
    exposure,
    folder_in_home,
    own_folder_in_home,
    temporary_folder,
)
from gvm_stream.errors import ConfigError

log = logging.getLogger(__name__)

FOLDER = "functions"
KEY = "checksum.key"
"""Name of the file with the user's random key. Without it, nobody can test a guess against a `keyed` checksum."""
KEYED = "@"
"""Separator between a keyed checksum and the id of its key."""


def keep(content: bytes) -> str:
    """Store content that cannot be guessed, and return its name. Raise ConfigError if there is no place for it."""
    digest = _digest(content)
    name = f"{digest}-{secrets.token_hex(4)}"

    def write(folder: Path) -> None:
        for equal in folder.glob(f"{digest}-*"):  # the runs of a sweep and their resumes take the space once
            with suppress(OSError):
                if equal.read_bytes() == content:
                    return os.link(equal, folder / name)
        return _write_new(folder / name, content)

    if (folder := _write_somewhere(write)) == temporary_folder(FOLDER):
        _warn_once(folder)
    return name


def find(name: str) -> Path | None:
    folders = filter(None, (folder_in_home(FOLDER), temporary_folder(FOLDER)))
    return next((folder / name for folder in folders if os.access(folder / name, os.R_OK)), None)


def read(name: str) -> bytes | None:
    """Return what `keep` has stored, or None if it is missing or damaged."""
    if (file := find(name)) is None:
        return None
    with suppress(OSError):  # it may be on a read-only disk
        os.utime(file)
    with suppress(OSError):
        content = file.read_bytes()
        return content if name.startswith(_digest(content)) else None
    return None


def discard(name: str) -> None:
    if file := find(name):
        with suppress(OSError):
            file.unlink()


def keyed(checksum: str) -> str:
    """Return a checksum that only this user can compute from `checksum`. One that is keyed already stays."""
    if KEYED in checksum:
        return checksum
    key = _key()
    return hmac.digest(key, checksum.encode(), "sha256").hex()[:32] + KEYED + hashlib.sha256(key).hexdigest()[:8]


def same_checksum(one: str, other: str) -> bool | None:
    """Return whether two checksums, keyed or not, are of the same content, or None if their keys differ."""
    if KEYED in one + other:
        one, other = keyed(one), keyed(other)
    return one == other if one.partition(KEYED)[2] == other.partition(KEYED)[2] else None


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:32]


@cache
def _warn_once(folder: Path) -> None:
    log.warning(
        "the home cannot keep the script's functions, so they are in %s; once that folder is gone, only the script can "
        "resume the run",
        folder,
    )


def _key() -> bytes:
    """Return the user's key, and create it if there is none."""
    for folder in _own_folders():
        with suppress(OSError):
            if not exposure(folder):
                return (folder / KEY).read_bytes()

    def write(folder: Path) -> None:
        with suppress(FileExistsError):  # another process has been faster
            _write_new(folder / KEY, secrets.token_bytes(32))

    return (_write_somewhere(write) / KEY).read_bytes()


def _own_folders() -> list[Path]:
    return [folder for folder in (own_folder_in_home(FOLDER), temporary_folder(FOLDER)) if folder]


def _write_somewhere(write: Callable[[Path], None]) -> Path:
    """Call `write` with one private folder after the other, and return the first for which it succeeds."""
    problems = []
    for folder in _own_folders():
        try:
            create_parents(folder)
            folder.mkdir(0o700, exist_ok=True)
            if not (problem := exposure(folder)):
                write(folder)
                return folder
        except OSError as error:
            problem = f"cannot be written ({error.strerror})"
        problems.append(f"{folder} {problem}")
    raise ConfigError(
        f"the script's functions need a folder that only you can read, but {' and '.join(problems) or 'there is none'}"
        "; expected XDG_STATE_HOME to name a folder of your own that can be written"
    )


def _write_new(path: Path, content: bytes) -> None:
    """Create a file with the mode 600, completely or not at all. Raise FileExistsError if there is one."""
    with tempfile.NamedTemporaryFile(dir=path.parent, prefix=".") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
        os.link(file.name, path)
