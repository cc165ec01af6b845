"""Make the runs that compare the measured learning rate with the best fixed one, and print the table.

    python -m benchmarks.quality.learning_rates FOLDER KEEP [--cases NAME ...]

The folder KEEP gets the warmed-up models and `results.jsonl`. Several of these commands can share it, and one that is
killed loses only its current run.
"""

from __future__ import annotations

import argparse
import os
from pathlib import Path

from benchmarks.quality.learning_rates.cases import CASES
from benchmarks.quality.learning_rates.table import read, table
from benchmarks.quality.long_races.__main__ import run_once
from benchmarks.quality.long_races.trial import Trial
from gvm_stream.common.forks.client import wait_for_imports
from gvm_stream.forks.owner import WITH_PROCESSORS, fork_server


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("folder", type=Path)
    arguments.add_argument("keep", type=Path)
    arguments.add_argument("--cases", nargs="+", choices=CASES, default=[*CASES], metavar="NAME")
    options, seen = arguments.parse_args(), set[Trial]()
    options.keep.mkdir(parents=True, exist_ok=True)
    (results := options.keep / "results.jsonl").touch()
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

    def next_trial() -> Trial | None:
        found = read(results)
        trials = (trial for name in options.cases for trial in CASES[name].trials(found))
        return next((trial for trial in trials if trial not in seen), None)

    with fork_server(modules=WITH_PROCESSORS) as server:
        wait_for_imports(server)
        while trial := next_trial():
            seen.add(trial)
            run_once(trial, options.folder, options.keep)
    print(table(read(results)))


if __name__ == "__main__":
    main()
