"""Stores payloads in files beside the database, which records where each payload is.

In the database, each byte would be written twice, to the log and from there to the pages, and SQLite would compute a
checksum of it. Where the file system supports it, the files are written past the system's page cache, because payloads
are hardly ever read again and allocating cache memory takes longer than writing to the disk. A file is overwritten from
its start once none of its payloads are needed.

`pack` and `keep` do not block. The other calls may block and may raise `OSError`.
"""

from __future__ import annotations

import errno
import mmap
import os
from collections.abc import Iterable, Mapping, Set
from pathlib import Path

import msgspec
import xxhash

from gvm_stream.common.processes.system import sync_data

FILE_BYTES = 64 * 2**20
"""Size of a file from which on the next commit goes into another file."""
_BLOCK_BYTES = 4096
"""Block size for writing past the cache. Memory addresses, file offsets and lengths must all be multiples of it."""

PayloadBytes = bytes | memoryview
"""A payload as bytes, or as a view of the message in which it arrived."""


class Extent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Place of payloads of one batch that were written together, one after the other."""

    step: int
    file: int
    start: int
    seal: bytes
    """Checksum of the payloads."""
    lengths: dict[int, int]
    """Maps rollout ids to the size of their payload in bytes."""

    @property
    def nbytes(self) -> int:
        return sum(self.lengths.values())

    @property
    def end(self) -> int:
        return self.start + self.nbytes


class PayloadFiles:
    """The files with payloads in a folder, which only one process at a time may use."""

    def __init__(self, folder: Path, extents: Iterable[Extent]) -> None:
        """`extents` are the payloads that are still needed. Files without any of them are deleted. The other files are
        only read until none of their payloads are needed."""
        self._folder = folder
        self._extents: dict[int, list[Extent]] = {}
        """Places of the payloads that are needed, by batch."""
        self.nbytes = 0
        """Total size of the payloads that are needed, in bytes."""
        self._files = set[int]()
        self._file, self._end = 0, FILE_BYTES
        """File and offset of the next commit. If the file is full, the commit goes into another file."""
        self._opened, self._descriptor = 0, -1
        """Number and descriptor of the open file; the number is 0 if no file is open."""
        self._buffer, self._filled = memoryview(bytearray()), 0
        for extent in extents:
            self._extents.setdefault(extent.step, []).append(extent)
            self.nbytes += extent.nbytes
            self._files.add(extent.file)
        folder.mkdir(exist_ok=True)
        for path in folder.iterdir():
            if not (path.name.isdigit() and int(path.name) in self._files):
                path.unlink()

    def pack(self, batches: Mapping[int, Mapping[int, PayloadBytes]]) -> list[Extent]:
        """Collect payloads, given by batch and rollout id, for the next `write`, and return their places. They replace
        those of the previous call."""
        if self._end >= FILE_BYTES:
            free = self._files - {extent.file for extents in self._extents.values() for extent in extents}
            self._file, self._end = min(free) if free else max(self._files, default=0) + 1, 0
        self._reserve(sum(len(payload) for payloads in batches.values() for payload in payloads.values()))
        buffer, filled, extents = self._buffer, 0, []
        for step, payloads in batches.items():
            start, lengths = filled, {}
            for rollout_id, payload in payloads.items():
                length = lengths[rollout_id] = len(payload)
                buffer[filled : filled + length] = payload
                filled += length
            seal = xxhash.xxh3_64_digest(buffer[start:filled])
            extents.append(Extent(step, self._file, self._end + start, seal, lengths))
        self._filled = filled
        return extents

    def write(self) -> None:
        """Write the packed payloads to the disk. Unless `keep` is called afterwards, the next `pack` reuses their
        place."""
        if self._opened != self._file:
            self._open()
        rest, start = self._buffer[: _whole_blocks(self._filled)], self._end
        try:
            while rest:  # a full disk first writes a part, and raises the error only for the rest
                written = os.pwrite(self._descriptor, rest, start)
                rest, start = rest[written:], start + written
            sync_data(self._descriptor)
        except OSError:
            os.ftruncate(self._descriptor, self._end)  # the space may be needed for other files
            raise

    def keep(self, extents: Iterable[Extent]) -> None:
        """Note that these payloads have been written and are needed until their batch is covered."""
        for extent in extents:
            self._extents.setdefault(extent.step, []).append(extent)
            self.nbytes += extent.nbytes
            self._end = _whole_blocks(extent.end)

    def cover(self, step: int) -> None:
        """Note that the payloads of batches before `step` are not needed."""
        for oldest_checkpoint_step in [number for number in self._extents if number < step]:
            self.nbytes -= sum(extent.nbytes for extent in self._extents.pop(oldest_checkpoint_step))

    def of(self, step: int, rollout_ids: Set[int] = frozenset()) -> list[Extent]:
        """Return the places of the payloads under a batch, and of those of `rollout_ids` under later ones."""
        later = (extent for number, extents in self._extents.items() if number > step for extent in extents)
        return self._extents.get(step, []) + [one for one in later if not rollout_ids.isdisjoint(one.lengths)]

    def read(self, extent: Extent) -> bytes:
        """Return the payloads at this place. The result is too short if the file has been truncated."""
        file = os.open(self._path(extent.file), os.O_RDONLY | os.O_CLOEXEC)
        try:
            return os.pread(file, extent.nbytes, extent.start)
        finally:
            os.close(file)

    def size(self, file: int) -> int:
        """Return the size of a file in bytes; 0 if it does not exist."""
        try:
            return self._path(file).stat().st_size
        except FileNotFoundError:
            return 0

    def close(self) -> None:
        if self._opened:
            os.close(self._descriptor)
            self._opened = 0

    def _reserve(self, nbytes: int) -> None:
        if nbytes > len(self._buffer):
            self._buffer = memoryview(mmap.mmap(-1, 1 << (nbytes + _BLOCK_BYTES).bit_length()))  # aligned to pages

    def _open(self) -> None:
        self.close()
        path, flags = self._path(self._file), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
        try:
            self._descriptor = os.open(path, flags | getattr(os, "O_DIRECT", 0), 0o600)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            self._descriptor = os.open(path, flags, 0o600)  # this file system cannot write past its cache
        self._opened = self._file
        self._files.add(self._file)
        folder = os.open(self._folder, os.O_RDONLY | os.O_CLOEXEC)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)

    def _path(self, file: int) -> Path:
        return self._folder / f"{file:08d}"


def _whole_blocks(length: int) -> int:
    """Return `length` rounded up to whole blocks."""
    return -(-length // _BLOCK_BYTES) * _BLOCK_BYTES
