"""The structure of benchmarks/."""

import re
from importlib.util import find_spec

from benchmarks.aliases import ALIASES
from tests.support import ROOT, forks


def importers(folder, module):
    statement = re.compile(rf"^\s*(from|import) {module}\b", re.MULTILINE)
    return [str(path.relative_to(ROOT)) for path in (ROOT / folder).rglob("*.py") if statement.search(path.read_text())]


def test_tests_do_not_import_benchmarks():
    assert importers("tests", "benchmarks") == []


def test_benchmarks_import_no_test_file():
    assert importers("benchmarks", r"tests(?!\.support|\.conftest)") == []


def test_former_commands_still_run():
    assert all(find_spec(old).origin == find_spec(new).origin for old, new in ALIASES.items())
    assert "1 of 1 runs kept" in forks.output("-m", "benchmarks.simulation", "--seeds=1", "--batches=3")
