"""The spool on disk: a SQLite database, and files beside it that hold the payloads."""

from __future__ import annotations

import errno
import shutil
import sqlite3
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import msgspec
import xxhash

from gvm_stream.broker.storage.journal import is_old
from gvm_stream.broker.storage.payload_files import Extent, PayloadBytes, PayloadFiles
from gvm_stream.broker.storage.spool import Changes, Payloads, Saved, SpoolWrite
from gvm_stream.errors import StreamError

_FORMAT = 3
"""Version number of the tables below. It is increased whenever they change."""

# A row of the journal is a commit, with its entries and the places of its payloads. `newest` is the newest batch that
# has payloads in the commit, or -1 if there are none. Each BLOB begins with its checksum, because SQLite does not check
# any.
_SCHEMA = """
CREATE TABLE snapshot(id INTEGER PRIMARY KEY, next INTEGER NOT NULL, content BLOB NOT NULL);
CREATE TABLE journal(id INTEGER PRIMARY KEY, newest INTEGER NOT NULL, entries BLOB NOT NULL, extents BLOB NOT NULL);
CREATE TABLE batch(step INTEGER PRIMARY KEY, content BLOB NOT NULL);
CREATE TABLE covered(id INTEGER PRIMARY KEY, step INTEGER NOT NULL);
"""

_COVERED = "SELECT ifnull(max(step), 0) FROM covered"
_SETTLED = f"SELECT max(ifnull(max(step) + 1, 0), ({_COVERED})) FROM batch"
_ROWS = "SELECT (SELECT count(*) FROM journal) + (SELECT count(*) FROM snapshot)"

_PAGE_BYTES = 16 * 2**10

_WAL_BYTES = 4 * 2**20
"""Size at which the write-ahead log is copied into the main file, so that the log never exceeds this size plus one
commit. With a larger value, the commit that does the copying takes longer."""

_RECENT_BYTES = 256 * 2**20
"""Amount of payloads that are also kept in memory, because most are needed only once, soon after they have arrived."""

_PART_BYTES = 16 * 2**20
"""Size of the rows that a snapshot is divided into. SQLite refuses 1 GB in one, which two million prompts take."""

_SEAL_BYTES = 8
_COPY_ATTEMPTS = 10

_encode = msgspec.msgpack.Encoder().encode
_entries = msgspec.msgpack.Decoder(list[bytes])
_extents = msgspec.msgpack.Decoder(list[Extent])


class SqliteSpool:
    """A spool in a SQLite file, with its write-ahead log (`-wal`) and its folder of payloads (`-payloads`) beside it.
    Only one process at a time can open it.

    If the end of the write-ahead log is missing, SQLite ignores it. Another file (`-settled`) therefore has the number
    of committed batches as text, from which `load` knows how many were lost.

    Every method raises `StreamError` if a file cannot be read or written. Nothing has changed in that case, and the
    call can be repeated.
    """

    def __init__(self, path: Path, *, sync_all: bool = True) -> None:
        """Open or create `path`.

        No kill of a process undoes a commit. Without `sync_all`, a failure of the machine may undo the last ones, back
        to the last that had a snapshot or deleted batches. Payloads are synced in any case, before their commit, which
        could otherwise outlast them.

        Raise `StreamError` if another process has it open, if it is damaged or has another format, or if it cannot be
        opened.
        """
        self._path, self._sync_all = path, sync_all
        self._syncs = True
        """Whether SQLite is set to sync every commit."""
        self._note = path.with_name(f"{path.name}-settled")
        self._recent = Payloads()
        self._oldest_checkpoint_step = 0
        """Batches before this one are not needed."""
        self._committed = 0
        """Number of committed batches, including those that are not needed."""
        with _failing(self._path, "opened"):
            self._db = sqlite3.connect(path, timeout=0, isolation_level=None, check_same_thread=False)
            self._db.text_factory = bytes  # a damaged BLOB may be returned as text
            try:
                self._open()
            except BaseException:
                self._db.close()
                raise

    def load(self) -> Saved:
        with _failing(self._path, "read"):
            saved = _history(self._db, self._path)
        noted = self._note.read_text() if self._note.exists() else ""
        lost = int(noted) - self._committed if noted.isdecimal() else 0
        return msgspec.structs.replace(saved, lost_batches=max(0, lost))

    def prepare(self, turns: Sequence[Changes]) -> SpoolWrite:
        journal: list[bytes] = []
        snapshot: bytes | None = None
        new = Payloads()
        for turn in turns:
            journal += turn.journal
            if turn.snapshot is not None:
                snapshot, journal = turn.snapshot, []
            new.take(turn)
            self._recent.take(turn)
        while self._recent.nbytes > _RECENT_BYTES:
            self._recent.drop(max(self._recent.batches))  # the oldest batches are needed first
        return SpoolWrite(
            journal=journal,
            snapshot=snapshot,
            committed=[batch for turn in turns for batch in turn.committed],
            oldest_checkpoint_step=max(
                [self._oldest_checkpoint_step, *(turn.oldest_checkpoint_step for turn in turns)]
            ),
            extents=self._files.pack(new.batches),
        )

    def write(self, commit: SpoolWrite) -> None:
        # With each statement, a thread releases the interpreter's lock several times and must wait to get it back while
        # the event loop is busy. Most commits therefore consist of a single INSERT, which is a transaction by itself.
        with _failing(self._path, "written"), self._db as db:
            if commit.extents:
                self._files.write()
            # Checkpoints and config.json rely on a snapshot, and the files of deleted batches are overwritten.
            lasting = commit.snapshot is not None or commit.oldest_checkpoint_step > self._oldest_checkpoint_step
            if (syncs := self._sync_all or lasting) != self._syncs:
                db.execute(f"PRAGMA synchronous = {'FULL' if syncs else 'NORMAL'}")
                self._syncs = syncs
            if commit.committed or lasting:
                db.execute("BEGIN IMMEDIATE")
                db.executemany(
                    "REPLACE INTO batch VALUES (?, ?)", [(step, _sealed(batch)) for step, batch in commit.committed]
                )
                db.execute("REPLACE INTO covered VALUES (0, ?)", [commit.oldest_checkpoint_step])
                db.execute("DELETE FROM batch WHERE step < ?", [commit.oldest_checkpoint_step])
                if commit.snapshot is not None:
                    db.execute("DELETE FROM snapshot")
                    for start in range(0, len(commit.snapshot) or 1, _PART_BYTES):
                        part = _sealed(commit.snapshot[start : start + _PART_BYTES])
                        db.execute("INSERT INTO snapshot VALUES (?, ?, ?)", [start, self._next, part])
                db.execute(
                    "DELETE FROM journal WHERE id < (SELECT next FROM snapshot) AND newest < ?",
                    [commit.oldest_checkpoint_step],
                )
            if commit.journal or commit.extents:
                newest = max([extent.step for extent in commit.extents], default=-1)
                entries, extents = _sealed(_encode(commit.journal)), _sealed(_encode(commit.extents))
                db.execute("INSERT INTO journal VALUES (?, ?, ?, ?)", [self._next, newest, entries, extents])
        self._next += 1
        self._files.keep(commit.extents)
        if commit.committed or commit.snapshot is not None:
            self._committed = max([self._committed, *(step + 1 for step, _ in commit.committed)])
            with suppress(OSError):  # the commit is complete, and without this file only a later loss stays unnoticed
                self._note.write_text(str(self._committed))
        if commit.oldest_checkpoint_step > self._oldest_checkpoint_step:
            self._oldest_checkpoint_step = commit.oldest_checkpoint_step
            self._files.cover(commit.oldest_checkpoint_step)
            self._database_bytes = self._path.stat().st_size

    def at_hand(self, step: int, rollout_ids: Sequence[int]) -> dict[int, PayloadBytes] | None:
        payloads = self._recent.of(step, rollout_ids)
        self._recent.drop(step)
        return payloads if payloads.keys() >= set(rollout_ids) else None

    def rollouts(self, step: int, rollout_ids: Sequence[int] = ()) -> dict[int, PayloadBytes]:
        found: dict[int, PayloadBytes] = {}
        with _failing(self._path, "read"):
            for extent in self._files.of(step, set(rollout_ids)):
                content, end = memoryview(_checked(self._files.read(extent), extent.seal, self._path)), 0
                for rollout_id, length in extent.lengths.items():
                    found[rollout_id] = content[end : end + length]
                    end += length
        return found

    def batch(self, step: int) -> bytes | None:
        with _failing(self._path, "read"):
            return self._content("SELECT content FROM batch WHERE step = ?", step)

    def size(self) -> int:
        """Return the size in bytes of the database, which reuses its free pages but does not shrink, plus that of the
        payloads in use."""
        return self._database_bytes + self._files.nbytes

    def close(self) -> None:
        self._files.close()
        self._db.close()

    def _open(self) -> None:
        for setting in (
            # The lock is released when the process is killed, and processes that it has started do not inherit it.
            "locking_mode = EXCLUSIVE",
            f"page_size = {_PAGE_BYTES}",
            "journal_mode = WAL",
            "synchronous = FULL",
            f"wal_autocheckpoint = {_WAL_BYTES // _PAGE_BYTES}",
            f"journal_size_limit = {_WAL_BYTES}",
            # On some systems the default is ON, which overwrites deleted data with zeros and takes 12 times as long.
            "secure_delete = OFF",
        ):
            self._db.execute(f"PRAGMA {setting}")
        if _is_new(self._db, self._path):
            self._db.executescript(f"BEGIN IMMEDIATE; {_SCHEMA} PRAGMA user_version = {_FORMAT}; COMMIT;")
        # This reads the whole file, so that damage is found before the run continues. Changed bytes within a BLOB or a
        # payload are found only when it is read.
        ((damage,),) = self._db.execute("PRAGMA quick_check(1)").fetchall()
        if damage != b"ok":
            what = " ".join(damage.decode(errors="replace").split())
            raise StreamError(f"spool {self._path} cannot be opened: it is damaged ({what})")
        self._next = _number(
            self._db, "SELECT max(ifnull((SELECT max(id) + 1 FROM journal), 0), ifnull((SELECT next FROM snapshot), 0))"
        )
        """Number of the next commit, which is the id of its row in the journal."""
        self._database_bytes = self._path.stat().st_size
        self._open_payloads()

    def _open_payloads(self) -> None:
        self._oldest_checkpoint_step, self._committed = _number(self._db, _COVERED), _number(self._db, _SETTLED)
        rows = self._db.execute(
            "SELECT extents FROM journal WHERE newest >= ?", [self._oldest_checkpoint_step]
        ).fetchall()
        written = (extent for (row,) in rows for extent in _extents.decode(_unsealed(row, self._path)))
        extents = [extent for extent in written if extent.step >= self._oldest_checkpoint_step]
        self._files: PayloadFiles = PayloadFiles(self._path.with_name(f"{self._path.name}-payloads"), extents)
        ends: dict[int, int] = {}
        for extent in extents:
            ends[extent.file] = max(extent.end, ends.get(extent.file, 0))
        for file, end in ends.items():
            if (size := self._files.size(file)) < end:
                raise StreamError(
                    f"spool {self._path} cannot be opened: it is damaged (file {file} of its payloads has {size} "
                    f"bytes, expected {end})"
                )

    def _content(self, query: str, *parameters: int) -> bytes | None:
        row: tuple[bytes] | None = self._db.execute(query, parameters).fetchone()
        return _unsealed(row[0], self._path) if row else None


def read_copy(path: Path) -> Saved:
    """Return snapshot and journal from a copy of the spool, which a run may have open. Raise `StreamError` if they
    cannot be read."""
    for _ in range(_COPY_ATTEMPTS):
        with _failing(path, "read"), tempfile.TemporaryDirectory(prefix="gvm-stream-") as folder:
            changed = path.stat().st_mtime_ns
            shutil.copyfile(path, copy := Path(folder, path.name))
            with suppress(FileNotFoundError):
                shutil.copyfile(f"{path}-wal", f"{copy}-wal")
            if path.stat().st_mtime_ns == changed:  # otherwise the log has been moved into the database meanwhile
                with closing(sqlite3.connect(copy)) as db:
                    db.text_factory = bytes
                    return Saved(snapshot=None, journal=[]) if _is_new(db, path) else _history(db, path)
    raise StreamError(f"spool {path} cannot be read: the run changes it faster than it can be copied")


def _history(db: sqlite3.Connection, path: Path) -> Saved:
    parts = [_unsealed(part, path) for (part,) in db.execute("SELECT content FROM snapshot ORDER BY id")]
    rows = db.execute("SELECT entries FROM journal WHERE id >= ifnull((SELECT next FROM snapshot), 0) ORDER BY id")
    journal = [entry for (row,) in rows.fetchall() for entry in _entries.decode(_unsealed(row, path))]
    snapshot = b"".join(parts) if parts else None
    stored = db.execute("SELECT step, content FROM batch").fetchall() if is_old(snapshot, journal) else []
    return Saved(snapshot=snapshot, journal=journal, batches={step: _unsealed(one, path) for step, one in stored})


def _unsealed(sealed: bytes, path: Path) -> bytes:
    return _checked(sealed[_SEAL_BYTES:], sealed[:_SEAL_BYTES], path)


def _checked(content: bytes, seal: bytes, path: Path) -> bytes:
    if xxhash.xxh3_64_digest(content) != seal:
        raise StreamError(f"spool {path} cannot be read: it is damaged (a checksum is wrong)")
    return content


def batches_in(path: Path) -> tuple[int, int] | None:
    """Return the number of batches that are committed in the spool at `path`, and how many of them were deleted because
    every checkpoint includes them. Return None if there is no spool, if nothing was ever written to it, or if it cannot
    be understood.

    Nothing is changed. Raise `StreamError` if the file cannot be read or another process has it open.
    """
    if not path.exists() or not path.stat().st_size:  # SQLite would create the file, or delete its write-ahead log
        return None
    with _failing(path, "read"), closing(sqlite3.connect(path, timeout=0)) as db:
        try:
            db.execute("PRAGMA locking_mode = EXCLUSIVE")
            if _is_new(db, path) or not _number(db, _ROWS):
                return None
            return _number(db, _SETTLED), _number(db, _COVERED)
        except sqlite3.DatabaseError as error:
            if error.sqlite_errorcode & 0xFF in (sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_CORRUPT):
                return None
            raise


def _is_new(db: sqlite3.Connection, path: Path) -> bool:
    """Return whether the database has no tables yet. Raise `StreamError` if they have another format."""
    found = _number(db, "PRAGMA user_version")
    if found == 0 and _number(db, "SELECT count(*) FROM sqlite_schema") == 0:
        return True
    if found != _FORMAT:
        raise StreamError(f"spool {path} cannot be opened: it has format {found}, expected {_FORMAT}")
    return False


def _number(db: sqlite3.Connection, query: str) -> int:
    return int(db.execute(query).fetchone()[0])


@contextmanager
def _failing(path: Path, done: str) -> Iterator[None]:
    """Raise errors of SQLite and of the file system as `StreamError`. `done` is the participle for the error
    message."""
    try:
        yield
    except OSError as error:
        cause = str(error.strerror)
        if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO):
            cause += _room(path)
        raise StreamError(f"spool {path} cannot be {done}: {cause}") from error
    except sqlite3.DatabaseError as error:
        cause = str(error)
        if error.sqlite_errorcode & 0xFF == sqlite3.SQLITE_BUSY:
            cause = "another process has it open"
        elif error.sqlite_errorcode & 0xFF in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR):
            cause += _room(path)
        raise StreamError(f"spool {path} cannot be {done}: {cause}") from error


def _room(path: Path) -> str:
    return f" ({shutil.disk_usage(path.parent).free / 2**20:.0f} MiB free there)"


def _sealed(content: bytes) -> bytes:
    return xxhash.xxh3_64_digest(content) + content
