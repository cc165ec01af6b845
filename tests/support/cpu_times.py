"""The CPU time of each test, with that of all processes below it, forks included.

As a plugin of pytest, this records it. `python -m tests.support.cpu_times` prints the last record of every file.
A fixture or server that tests share counts for the first of them. A process that outlives its parent is not counted.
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
"""The test functions that take `HEAVY_S` or more, with all their cases."""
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
        self._before = 0.0
        self._files: dict[str, dict[str, dict[str, float]]] = defaultdict(dict)

    def pytest_collection_finish(self) -> None:
        self._before = cpu_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        began = time.monotonic()
        result = yield
        before, self._before = self._before, cpu_seconds()
        name = file_of(item.nodeid).replace("/", ".") + ".vllm" * bool(item.get_closest_marker("vllm"))
        self._files[name][item.nodeid] = {"cpu": max(0, self._before - before), "wall": time.monotonic() - began}
        return result

    def pytest_sessionfinish(self) -> None:
        RECORDS.mkdir(parents=True, exist_ok=True)
        for name, tests in self._files.items():
            (RECORDS / f"{name}.json").write_text(json.dumps(tests))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--top", type=int, default=40, help="number of lines")
    parser.add_argument("--by", choices=("file", "function", "case"), default="function")
    parser.add_argument("--save", action="store_true", help=f"also write {SAVED.relative_to(ROOT)}")
    options = parser.parse_args()
    tests = {test: one for path in RECORDS.glob("*.json") for test, one in json.loads(path.read_text()).items()}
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
        heavy = {name: round(seconds, 1) for name, seconds in totals(function_of, "cpu").items() if seconds >= HEAVY_S}
        SAVED.write_text(json.dumps(heavy, indent=0, sort_keys=True) + "\n")


if __name__ == "__main__":
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    main()
