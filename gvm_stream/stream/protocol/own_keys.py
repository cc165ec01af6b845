"""Finds the folder with the keys of a process: `stream.keys`, or else the user's own keys, which the first process that
needs them creates.

All runs of a user share the own keys, so processes need not agree on anything before they start, and no run directory
holds a secret. A home that several hosts share gives all of them the same keys.
"""

from __future__ import annotations

import logging
import os
import shutil
import tempfile
from contextlib import suppress
from functools import cache
from pathlib import Path

import xxhash
import zmq

from gvm_stream.common.private_folders import (
    create_parents,
    exposure,
    folder_in_home,
    own_folder_in_home,
    temporary_folder,
)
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
    temporary folder if the home cannot keep it private. Once it can, it gets the same keys. Raise ConfigError if
    neither can."""
    in_home, temporary = own_folder_in_home("keys"), temporary_folder("keys")
    if in_home and _create(in_home, _stand_in(temporary)):
        if not (problem := exposure(in_home)):
            return in_home
        _warn_once(f"the keys in {in_home} are not used, because that folder {problem}; delete it to get new ones")
    advice = "set XDG_STATE_HOME to a folder of your own that can be written, or name keys as stream.keys"
    if temporary is None:
        raise ConfigError(f"neither the home nor a temporary folder can keep your keys: {advice}")
    if problem := exposure(temporary) if _create(temporary) else "cannot be created":
        raise ConfigError(f"the home cannot keep your keys, and {temporary} {problem}: {advice}")
    with suppress(OSError):
        (temporary / _mark()).touch(0o600)
    return temporary


def _mark() -> str:
    """Return the name of the file which says that the temporary keys have been used in the place of this home's."""
    return f".for-{xxhash.xxh3_64_hexdigest(os.fsencode(folder_in_home('keys') or ''))}"


def _stand_in(temporary: Path | None) -> Path | None:
    """Return the temporary keys if they have stood in for this home's. A run may still be using them."""
    return temporary if temporary and os.path.exists(temporary / _mark()) and not exposure(temporary) else None


def _create(folder: Path, original: Path | None = None) -> bool:
    """Create keys, or copy the `original` ones, unless something has this name. Return whether something has it now."""
    if not os.path.lexists(folder):
        try:
            create_parents(folder)
            if original:
                with tempfile.TemporaryDirectory(prefix=".keys-", dir=folder.parent) as parent:
                    shutil.copytree(original, Path(parent, "keys"), ignore=shutil.ignore_patterns(".*")).rename(folder)
            else:
                create_keys(folder)
        except (OSError, ConfigError):  # another process may have been faster
            return os.path.lexists(folder)
    return True


@cache
def _warn_once(text: str) -> None:
    log.warning("%s", text)
