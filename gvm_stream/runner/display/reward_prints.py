"""Follows the logs of what reward functions print, as `tail -F` does."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

MAX_LINES = 20
"""Greatest number of lines returned at once, of all logs together."""
MAX_BYTES = 16 << 10
"""Greatest amount read from a log at once. What came before it is skipped."""
MAX_CHARACTERS = 1000


class FollowedFile:
    """An open log, which can still be read after it has been renamed."""

    def __init__(self, path: Path) -> None:
        self.file = path.open("rb", buffering=0)
        self.skipped = False
        """Whether the last call of `lines` has skipped anything."""

    def lines(self, *, last: bool) -> list[str]:
        """Return the new lines. One that has not ended is left for later, unless this is the `last` call."""
        start = os.fstat(self.file.fileno()).st_size - MAX_BYTES
        self.skipped = start > self.file.tell()
        if self.skipped:
            self.file.seek(start)
        lines = self.file.read(MAX_BYTES).splitlines(keepends=True)
        if lines and not (last or lines[-1].endswith(b"\n")) and len(lines[-1]) < MAX_CHARACTERS:
            self.file.seek(-len(lines.pop()), os.SEEK_CUR)
        return [line.decode(errors="replace").rstrip().expandtabs() for line in lines]


class RewardPrints:
    """Follows the output of a run's reward functions from now on."""

    def __init__(self, run: Path) -> None:
        self._folder = run / "logs"
        self._logs: dict[tuple[int, int], FollowedFile] = {}
        """Open logs by device and inode, which no other file gets while this one is open."""
        self._open_new()
        for log in self._logs.values():
            log.file.seek(0, os.SEEK_END)

    def take(self, *, last: bool = False) -> list[str]:
        """Return the newest lines since the previous call. The `last` call closes the files."""
        present, lines, skipped = self._open_new(), [], False
        for key, log in list(self._logs.items()):
            ended = last or key not in present
            with suppress(OSError):
                lines += log.lines(last=ended)
            skipped |= log.skipped
            if ended:
                self._logs.pop(key).file.close()
        shown = [f"{line[:MAX_CHARACTERS]} ..." if len(line) > MAX_CHARACTERS else line for line in lines[-MAX_LINES:]]
        if skipped or len(lines) > MAX_LINES:
            shown.insert(0, f"... more in {self._folder / 'rewards-*.log'}")
        return shown

    def _open_new(self) -> set[tuple[int, int]]:
        """Return the logs that are written to now."""
        present = set()
        for path in sorted(self._folder.glob("rewards-*.log")):
            with suppress(OSError):  # it has just been renamed
                log = FollowedFile(path)
                stat = os.fstat(log.file.fileno())
                present.add(key := (stat.st_dev, stat.st_ino))
                if self._logs.setdefault(key, log) is not log:
                    log.file.close()
        return present
