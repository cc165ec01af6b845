"""Precautions for what `datasets` reads with Arrow, which unpacks many rows before the first can be measured, and may
end the process if memory runs out."""

from __future__ import annotations

import os
import resource
from contextlib import suppress
from importlib import import_module
from operator import itemgetter
from pathlib import Path

from gvm_stream.errors import DataError
from gvm_stream.tasks.data.json_files import read_json_rows
from gvm_stream.tasks.data.limits import MAX_ROW_CHARACTERS, MAX_VALUES, TOO_DEEP, TOO_LONG, TOO_MANY, first_rows

JSON_ROWS = 100
"""Number of rows that are checked in each JSON file of a folder."""


def holds_bytes(path: Path) -> bool:
    """Return whether a path is that of a Parquet file with bytes, such as those of images."""
    with suppress(ValueError, OSError), path.open("rb") as content:
        return "binary" in str(import_module("pyarrow.parquet").read_schema(content).types)
    return False


def spare_address_space() -> None:
    """If the address space is limited, keep Arrow from its own allocator, which reserves a gigabyte at once."""
    if resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY:
        os.environ.setdefault("ARROW_DEFAULT_MEMORY_POOL", "system")


def check_files(path: Path, source: str, where: str) -> None:
    """Raise DataError for a local file or folder with rows beyond the limits, as far as that is quick to see, and
    PermissionError, which `datasets` would take for a lack of data. Other faults are left to `datasets`."""
    if source == "parquet" and path.is_file():
        _check_parquet(path, where)
    elif path.is_dir():
        os.scandir(path).close()
        for file in path.rglob("*.parquet"):
            _check_parquet(file, f"{where}, file {file.name}")
        for file in path.rglob("*.json*"):
            try:
                first_rows(read_json_rows(file, f"{where}, file {file.name}"), JSON_ROWS, itemgetter(1))
            except DataError as error:
                if str(error).endswith((TOO_LONG, TOO_MANY, TOO_DEEP)):
                    raise


def _check_parquet(file: Path, where: str) -> None:
    with suppress(ValueError), file.open("rb") as content:
        metadata = import_module("pyarrow.parquet").read_metadata(content)
        for group in map(metadata.row_group, range(metadata.num_row_groups)):
            rows = max(group.num_rows, 1)
            if group.total_byte_size > MAX_ROW_CHARACTERS * rows:
                raise DataError(f"{where} has a row that {TOO_LONG}")
            if sum(group.column(number).num_values for number in range(group.num_columns)) > MAX_VALUES * rows:
                raise DataError(f"{where} has a row that {TOO_MANY}")
