"""Reading of report.json, within limits."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from gvm_stream.common.files import read_limited
from gvm_stream.errors import DataError

if TYPE_CHECKING:
    from gvm_stream.stream.report.schema import RunReport

REPORT = "report.json"
SETTINGS = ("config.json", "resumed.json")
"""The files in the directory of a run from which its processes read their configuration."""
MAX_BYTES = 256 << 20
"""Greatest size of a report. A batch takes about 1.4 kB of it."""
MAX_VALUES = 10_000_000
"""Greatest number of values, by which the memory grows. A batch has about 45."""
MAX_DEPTH = 64
"""Greatest nesting of objects and lists. The deepest part of a report is its configuration."""
NEEDED = {"outcome": str, "tokens": dict, "allocation": dict, "history": dict, "config": dict}
DAMAGED = (LookupError, TypeError, ValueError, AttributeError, ArithmeticError)
"""The errors that come of reading a report with missing or mistyped values. Those of msgspec are among them."""


class RunNotEnded(DataError):
    """The directory is that of a run, but has no report yet."""


def report_file(run: Path) -> Path:
    """Return the path of the report. `run` is the directory of a run, a configuration in it, or a report."""
    if os.path.isdir(run):
        return run / REPORT
    return run.with_name(REPORT) if run.name in SETTINGS else run


def load_report(run: Path) -> RunReport:
    """Return the content of the `report_file`. Raise DataError or ConfigError if it does not exist, cannot be read, is
    beyond the limits or is not the report of a run."""
    path = report_file(run)
    folder = path.parent
    if path.suffix == ".toml":
        raise DataError(f"{path} is a configuration; expected the directory of a run (run.dir) or its {REPORT}")
    if path.name == REPORT and os.access(folder, os.X_OK) and not os.path.exists(path):
        if not os.path.exists(folder / "config.json"):
            raise DataError(f"{folder} is not the directory of a run: it has neither {REPORT} nor config.json")
        raise RunNotEnded(
            f"{path} is not there yet, it is written when a run ends: watch it with gvm-stream top {folder}, "
            f"or, if it was killed, continue it with gvm-stream run --resume {folder}"
        )
    try:
        report = _decoded(read_limited(path, MAX_BYTES, "report"), path)
    except MemoryError:
        raise DataError(f"report {path} does not fit into the memory of this process") from None
    found: dict[str, Any] = report if isinstance(report, dict) else {}
    if missing := [key for key, kind in NEEDED.items() if not isinstance(found.get(key), kind)]:
        raise DataError(f"{path} is not the report of a run: it has no {', '.join(missing)}")
    from gvm_stream.config.credentials import shown

    return cast("RunReport", shown(found, found["config"]))


@contextmanager
def refusing_damage(name: object, *others: type[Exception]) -> Iterator[None]:
    """Raise DataError if the block fails on the values of the report of the run `name`."""
    errors: tuple[type[Exception], ...] = (*DAMAGED, *others)
    try:
        yield
    except errors as error:
        what = f"there is no {error}" if isinstance(error, KeyError) else str(error)
        raise DataError(f"{REPORT} of {name} is of another version of gvm-stream, or damaged: {what}") from error


def _decoded(content: bytes, path: Path) -> object:
    import msgspec

    if sum(map(content.count, (b",", b"[", b"{"))) > MAX_VALUES:
        raise DataError(f"report {path} has more than {MAX_VALUES:,} values, the most that is read")
    too_deep = DataError(f"report {path} is nested more than {MAX_DEPTH} levels deep, the most that is read")
    try:
        report = msgspec.json.decode(content)
    except RecursionError:
        raise too_deep from None
    except (msgspec.DecodeError, ValueError) as error:
        raise DataError(f"{path} is not the report of a run: {error}") from error
    level: list[Any] = [[report]]
    for _ in range(MAX_DEPTH + 1):
        members = (member for one in level for member in (one.values() if isinstance(one, dict) else one))
        level = [member for member in members if isinstance(member, (dict, list))]
    if level:
        raise too_deep
    return report
