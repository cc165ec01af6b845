"""Tells which file a row is from, if a pattern or a folder names several."""

from __future__ import annotations

import os
import re
from bisect import bisect_right
from collections.abc import Sequence

from gvm_stream.tasks.data.json_files import Rows

SHARD = re.compile(r"-\d+-of-\d+(-[0-9a-f]{16})?(?=\.)")
"""The part in which the names of the shards of one data set differ, as in `train-00001-of-00004.parquet`."""


class DataFiles:
    """The reader of the files says when it opens one, and `followed` notes the row at which that has happened."""

    def __init__(self) -> None:
        self._folder = self._open = ""
        self._first_rows, self._names = [0], [""]

    def expect(self, paths: Sequence[str]) -> None:
        """Take the paths of all files, which are named without the folder that they have in common."""
        self._folder = os.path.commonpath([os.path.dirname(path) for path in paths]) if paths else ""

    def opened(self, path: str) -> None:
        self._open = SHARD.sub("", os.path.normpath(path).removeprefix(self._folder).lstrip(os.sep))

    def followed(self, rows: Rows) -> Rows:
        for number, row in rows:
            if self._open != self._names[-1]:
                self._first_rows.append(number)
                self._names.append(self._open)
            yield number, row

    def of_row(self, number: int) -> str:
        """Return the name of the file, or an empty string if no pattern or folder has named it."""
        return self._names[bisect_right(self._first_rows, number) - 1]
