"""Turns written to a spool, and read back."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from gvm_stream.broker.storage.spool import Changes, Spool
from gvm_stream.broker.storage.sqlite_spool import SqliteSpool

MIB = 2**20


@contextlib.contextmanager
def opened(path: Path) -> Iterator[SqliteSpool]:
    with contextlib.closing(SqliteSpool(path)) as spool:
        yield spool


def commit(spool: Spool, *turns: Changes) -> None:
    spool.write(spool.prepare(turns))


def turn(number: int, size: int = 100_000) -> Changes:
    """A turn of which every part can be told from those of others."""
    mark = str(number).encode()
    return Changes(journal=[mark], rollouts={number: {number: mark.ljust(size)}}, committed=[(number, mark)])


def payloads_of(path: Path) -> Path:
    return path.with_name(f"{path.name}-payloads")


def turns_in(spool: Spool, first: int = 0) -> int:
    """How many turns there have been, of which those from `first` on are there; each must be there as a whole, and
    nothing else."""
    saved = spool.load()
    journal = [int(entry) for entry in saved.journal]
    before = int(saved.snapshot or 0)
    assert journal == list(range(before, before + len(journal)))
    turns = before + len(journal)
    expected = {number: str(number).encode() for number in range(first, turns)}
    assert {number: spool.batch(number) for number in range(turns + 1)} == dict.fromkeys(range(turns + 1)) | expected
    for number in range(turns + 1):
        payloads = {work: int(payload) for work, payload in spool.rollouts(number).items()}
        assert payloads == ({number: number} if number in expected else {})
    return turns
