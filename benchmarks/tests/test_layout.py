"""The structure of benchmarks/."""

import re

from tests.support import ROOT


def importers(folder, module):
    statement = re.compile(rf"^\s*(from|import) {module}\b", re.MULTILINE)
    return [str(path.relative_to(ROOT)) for path in (ROOT / folder).rglob("*.py") if statement.search(path.read_text())]


def test_tests_do_not_import_benchmarks():
    assert importers("tests", "benchmarks") == []


def test_benchmarks_import_no_test_file():
    assert importers("benchmarks", r"tests(?!\.support|\.conftest)") == []
