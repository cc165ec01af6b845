"""The CPU time of each test, with that of all processes below it, forks included.

As a plugin of pytest, this records it. `python -m tests.support.cpu_times` prints the last record of every test.
A fixture that tests share has an entry of its own, and a shared server counts for its first test. A process that
outlives its parent is not counted.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import time
from collections import Counter, defaultdict
from contextlib import suppress

import psutil
import pytest

from tests.support import ROOT
from tests.support.process_tree import below

RECORDS = ROOT / "build" / "test-times"
SAVED = ROOT / "tests" / "cpu_seconds.json"
"""The test functions and shared fixtures that take `HEAVY_S` or more, with all their cases."""
HEAVY_S = 0.3


def cpu_seconds() -> float:
    total = time.process_time() + sum(os.times()[2:4])
    for pid in below(os.getpid()):
        with suppress(psutil.Error):
            total += sum(psutil.Process(pid).cpu_times()[:4])
    return total


def function_of(test: str) -> str:
    return test.partition("[")[0]


def file_of(test: str) -> str:
    return test.partition("::")[0]


class Recorder:
    def __init__(self) -> None:
        self._before = self._began = 0.0
        self._times: dict[str, Counter[str]] = defaultdict(Counter)

    def pytest_collection_finish(self) -> None:
        self._before = cpu_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        self._began = time.monotonic()
        result = yield
        self._record(item.nodeid)
        return result

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef):
        result = yield
        if fixturedef.scope == "module":
            self._record(f"{fixturedef.baseid}::{fixturedef.argname}")
        return result

    def _record(self, name: str) -> None:
        """Add the time since the last record."""
        before, began = self._before, self._began
        self._before, self._began = cpu_seconds(), time.monotonic()
        self._times[name].update(cpu=max(0, self._before - before), wall=self._began - began)

    def pytest_sessionfinish(self) -> None:
        RECORDS.mkdir(parents=True, exist_ok=True)
        (RECORDS / f"{time.time_ns()}.json").write_text(json.dumps(self._times))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--top", type=int, default=40, help="number of lines")
    parser.add_argument("--by", choices=("file", "function", "case"), default="function")
    parser.add_argument("--save", action="store_true", help=f"also write {SAVED.relative_to(ROOT)}")
    options = parser.parse_args()
    records = (json.loads(path.read_text()) for path in sorted(RECORDS.glob("*.json")))
    tests = {test: one for record in records for test, one in record.items()}
    if not tests:
        raise SystemExit("no times are recorded: run `make test` first")

    def totals(group, kind):
        found = Counter()
        for test, seconds in tests.items():
            found[group(test)] += seconds[kind]
        return found

    group = {"file": file_of, "function": function_of, "case": str}[options.by]
    cpu, wall = totals(group, "cpu"), totals(group, "wall")
    lines = [f"{seconds:7.1f} {wall[name]:7.1f}  {name}" for name, seconds in cpu.most_common(options.top)]
    print("  CPU s  wall s", *lines, f"{cpu.total():7.0f} {wall.total():7.0f}  all {len(tests):,} cases", sep="\n")  # noqa: T201
    if options.save:
        if not (RECORDS / "rest").exists():
            raise SystemExit("only a part of the tests is recorded: run `make test test-rest` first")
        heavy = {name: round(seconds, 1) for name, seconds in totals(function_of, "cpu").items() if seconds >= HEAVY_S}
        SAVED.write_text(json.dumps(heavy, indent=0, sort_keys=True) + "\n")


if __name__ == "__main__":
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    main()
