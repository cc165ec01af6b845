"""The command line of a race, which prints its queue or its tables."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterable
from pathlib import Path

from benchmarks.quality.long_races.trial import Trial


def print_queue_or_tables(
    description: str, trials: Callable[[], Iterable[Trial]], *tables: Callable[[Path], str]
) -> None:
    arguments = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--table", type=Path, metavar="RESULTS")
    if results := arguments.parse_args().table:
        print(*(table(results) for table in tables), sep="\n\n")
    else:
        print(*trials(), sep="\n")
