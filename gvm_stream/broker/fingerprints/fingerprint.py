"""The checksums of a reward's parts, and their comparison."""

from __future__ import annotations

import os
from collections.abc import Container
from contextlib import suppress
from pathlib import Path

import msgspec
import xxhash

from gvm_stream.common.private_files import KEYED, keyed, same_checksum

CODE = "the code of the reward functions or tools or of the agent"
OTHER_KEY = "the functions (which were last saved by another user, or with another home)"
OF_MODEL = (".safetensors", ".bin", ".json", ".jinja", ".model")
BLOCK, BLOCKS = 1 << 16, 256
"""Size in bytes and number of the evenly spread blocks that are read of a model file. Training changes nearly all."""


class Fingerprint(msgspec.Struct):
    """Checksums by the names that messages use. The names are stored, so they must stay as they are."""

    parts: dict[str, str] = {}
    """Checksums that differ only if the reward has changed."""
    state: dict[str, str] = {}
    """Checksums that may also differ for the same reward, such as that of a cache."""
    unknown: set[str] = set()
    """Names of what has no checksum."""

    def add(self, other: Fingerprint) -> None:
        for own, more in ((self.parts, other.parts), (self.state, other.state)):
            own.update({name: checksum_of(own.get(name), checksum) for name, checksum in more.items()})
        self.unknown |= other.unknown

    def apply_key(self, but: Container[str] = ()) -> None:
        """Make the checksums `keyed`, so that the run directory lets nobody guess a short secret behind one."""
        for checksums in (self.parts, self.state):
            checksums.update({name: keyed(checksum) for name, checksum in checksums.items() if name not in but})

    def key_id(self) -> str:
        """Return the end that the keyed checksums have in common, or an empty string."""
        return max(("".join(checksum.partition(KEYED)[1:]) for checksum in self.parts.values()), default="")

    def changed(self, before: Fingerprint) -> list[str]:
        """Return the names of the parts that have changed."""
        return [name for name, same in _compared(self.parts, before.parts).items() if same is False]

    def uncertain(self, before: Fingerprint) -> list[str]:
        """Return the names of what may have changed."""
        differing = {name for name, same in _compared(self.state, before.state).items() if same is False}
        if None in _compared(self.parts, before.parts).values():
            differing.add(OTHER_KEY)
        return sorted(self.unknown | differing | (self.parts.keys() ^ before.parts.keys()))


def _compared(now: dict[str, str], before: dict[str, str]) -> dict[str, bool | None]:
    return {name: same_checksum(checksum, before[name]) for name, checksum in now.items() if name in before}


class References(msgspec.Struct):
    """What code refers to outside itself."""

    modules: set[tuple[str, str]] = set()
    """Files of the user's modules, each with the folder from which it imports others."""
    files: set[str] = set()
    """Paths of the other files that it names."""
    words: set[str] = set()
    """Those of its names and texts that show how it uses files and services."""
    reads: int = 0
    """Number of places at which it opens a file."""


def checksum_of(*values: object) -> str:
    return xxhash.xxh3_64_hexdigest(ascii(values).encode())


def file_checksum(path: Path, *, model: bool = False) -> str:
    """Return the checksum of a file or folder. Of a `model`, only a sample is read."""
    found = xxhash.xxh3_64()
    files = [path] if path.is_file() else sorted(path.glob("*" if model else "**/*"))
    for file in files:
        cached = file != path and file.name.startswith((".", "cache-"))
        if file.is_file() and not cached and (not model or file.suffix in OF_MODEL):
            stride = max(BLOCK, file.stat().st_size // BLOCKS if model else 0)
            with suppress(OSError), file.open("rb") as content:  # whoever needs the file will say what is wrong
                while block := content.read(BLOCK):
                    found.update(block)
                    content.seek(stride - BLOCK, os.SEEK_CUR)
    return found.hexdigest()
