"""Finds the folder with the keys of a process: `stream.keys`, or else the user's own keys, which the first process that
needs them creates.

All runs of a user share the own keys, so processes need not agree on anything before they start, and no run directory
holds a secret. A home that several hosts share gives all of them the same keys.
"""

from __future__ import annotations

import logging
import os
import stat
import tempfile
from functools import cache
from pathlib import Path

import zmq

from gvm_stream.config import StreamSection
from gvm_stream.errors import ConfigError
from gvm_stream.stream.protocol.keys import create_keys

log = logging.getLogger(__name__)


def keys_folder(stream: StreamSection) -> Path | None:
    """Return the folder with the keys of this process, or None if `stream.allow_plaintext` does without keys. Raise
    ConfigError if libzmq cannot use keys, and as `own_keys` does."""
    if stream.allow_plaintext and not stream.keys:
        return None
    if not zmq.has("curve"):
        raise ConfigError(
            f"libzmq {zmq.zmq_version()} was built without CURVE, which keeps other users out of a run: install the "
            "wheel of pyzmq from PyPI"
        )
    return Path(stream.keys) if stream.keys else own_keys()


def own_keys() -> Path:
    """Return the folder with the user's own keys, and create it if it is missing. It is in the home, or in the
    temporary folder if the home cannot keep it private. Raise ConfigError if neither can."""
    in_home = _place_in_home()
    if in_home and _create(in_home):
        if not (problem := _exposure(in_home)):
            return in_home
        _warn_once(f"the keys in {in_home} are not used, because that folder {problem}; delete it to get new ones")
    advice = "set XDG_STATE_HOME to a folder of your own that can be written, or name keys as stream.keys"
    try:
        temporary = Path(tempfile.gettempdir(), f"gvm-stream-keys-{os.geteuid()}")
    except FileNotFoundError:
        raise ConfigError(f"neither the home nor a temporary folder can keep your keys: {advice}") from None
    if problem := _exposure(temporary) if _create(temporary) else "cannot be created":
        raise ConfigError(f"the home cannot keep your keys, and {temporary} {problem}: {advice}")
    return temporary


def _place_in_home() -> Path | None:
    """Return None without a home, or if it belongs to another user, as with HOME=/tmp or under `sudo -E`."""
    state = Path(os.environ.get("XDG_STATE_HOME", ""))
    if not state.is_absolute():
        state = Path(os.path.expanduser("~/.local/state"))
    folder = state / "gvm-stream" / "keys"
    if not folder.is_absolute():
        return None
    nearest = next(parent for parent in folder.parents if os.path.exists(parent))
    return folder if nearest.stat().st_uid == os.geteuid() else None


def _create(folder: Path) -> bool:
    """Create keys unless something has this name, and return whether something has it now."""
    if not os.path.lexists(folder):
        try:
            for parent in reversed(folder.parents):  # whoever could write to one could replace the keys
                if not parent.exists():
                    parent.mkdir(0o700, exist_ok=True)
            create_keys(folder)
        except (OSError, ConfigError):  # another process may have been faster
            return os.path.lexists(folder)
    return True


def _exposure(folder: Path) -> str:
    """Return why others may know or have chosen the keys in `folder`, or an empty string."""
    found = folder.lstat()
    if found.st_uid != os.geteuid():
        return f"belongs to another user ({found.st_uid})"
    if not stat.S_ISDIR(found.st_mode):
        return "is a link or a file"
    if found.st_mode & 0o077:
        return f"is open to other users (mode {stat.S_IMODE(found.st_mode):o})"
    return ""


@cache
def _warn_once(text: str) -> None:
    log.warning("%s", text)
