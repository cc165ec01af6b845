"""Folders that only the user can read: one in the home, and a temporary one for when the home cannot be used."""

from __future__ import annotations

import os
import stat
import tempfile
from pathlib import Path

TEMPORARY_ROOT = "GVM_STREAM_TEMPORARY_ROOT"
"""Variable that names the temporary folder of its parent to a process that gets a TMPDIR of its own."""


def folder_in_home(name: str) -> Path | None:
    """Return the path of a folder, which may not exist, or None without a home."""
    state = Path(os.environ.get("XDG_STATE_HOME", ""))
    if not state.is_absolute():
        state = Path(os.path.expanduser("~/.local/state"))
    return state / "gvm-stream" / name if state.is_absolute() else None


def own_folder_in_home(name: str) -> Path | None:
    """Return `folder_in_home`, but None if the home belongs to another user, as with HOME=/tmp or under `sudo -E`."""
    if (folder := folder_in_home(name)) is None:
        return None
    nearest = next(parent for parent in folder.parents if os.path.exists(parent))
    return folder if nearest.stat().st_uid == os.geteuid() else None


def temporary_folder(name: str) -> Path | None:
    """Return the path of a folder, which may not exist, or None if no temporary folder can be written."""
    try:
        return Path(os.environ.get(TEMPORARY_ROOT) or tempfile.gettempdir(), f"gvm-stream-{name}-{os.geteuid()}")
    except FileNotFoundError:
        return None


def create_parents(folder: Path) -> None:
    """Create the missing parents for the user alone. Whoever could write to one could replace the folder."""
    for parent in reversed(folder.parents):
        if not parent.exists():
            parent.mkdir(0o700, exist_ok=True)


def exposure(folder: Path) -> str:
    """Return why others may know or have chosen what is in `folder`, or an empty string."""
    found = folder.lstat()
    if found.st_uid != os.geteuid():
        return f"belongs to another user ({found.st_uid})"
    if not stat.S_ISDIR(found.st_mode):
        return "is a link or a file"
    if found.st_mode & 0o077:
        return f"is open to other users (mode {stat.S_IMODE(found.st_mode):o})"
    return ""
