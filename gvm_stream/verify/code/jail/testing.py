"""Runs test code, however it is written: as statements, as functions, or for unittest or pytest.

`assert f(x) == 0.3` forgives a relative error of 1e-9, unless `verifier.code.tolerance` is 0.
"""

from __future__ import annotations

import contextlib
import math
import os
import sys
from types import AsyncGeneratorType, CoroutineType, GeneratorType, ModuleType

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, NoReturn


class End(SystemExit):
    """An exit that the test code asks for. One that the program asks for passes no test."""


def run_tests(job: dict[str, Any], scope: dict[str, Any], entry: object) -> None:
    """Run the test code in `scope`. Raise an exception unless all tests pass."""

    def end(status: object = None) -> NoReturn:
        raise End(status)

    called: set[str] = set()
    before = dict(scope)
    scope.update(__name__="__main__", __called__=called.add, __end__=end, __later__=lambda *_, **__: 0)
    scope["__close__"] = lambda got, expected: got == expected or close(got, expected, job["tolerance"])
    scope["__checked__"] = checked
    try:
        exec(job["code"], scope)
    except End as ended:
        if ended.code:
            raise
    for name, takes_entry in job["functions"].items():
        if name not in called and (takes_entry or not (job["pytest"] and name.startswith("test"))):
            finish(scope[name](entry) if takes_entry else scope[name]())
    if job["pytest"]:
        run_pytest({name: value for name, value in scope.items() if value is not before.get(name)})
    else:
        for name in job["classes"]:
            run_class(name, scope[name])


def close(got: Any, expected: object, tolerance: float) -> bool:
    if isinstance(expected, float) and isinstance(got, float):
        return math.isclose(got, expected, rel_tol=tolerance)
    if isinstance(expected, list | tuple | dict) and type(got) is type(expected) and len(got) == len(expected):
        keys = expected if isinstance(expected, dict) else range(len(expected))
        return all(close(got[key], expected[key], tolerance) for key in keys)
    return bool(got == expected)


def checked(result: object) -> object:
    """Return the result of a call of the program, unless something in it equals everything."""
    pending, seen = [result], set()
    while pending:
        value = pending.pop()
        if id(value) in seen:
            continue
        seen.add(id(value))
        if equals_everything(value):
            raise AssertionError(f"the program returned a {type(value).__name__} that equals everything")
        if isinstance(value, list | tuple | set | frozenset):
            pending += value
        elif isinstance(value, dict):
            pending += [*value, *value.values()]
    return result


def equals_everything(value: object) -> bool:
    with contextlib.suppress(Exception):
        return bool(value == object())
    return False


def finish(result: object) -> None:
    """Run a test whose call has not run its body."""
    if isinstance(result, CoroutineType):
        import asyncio

        result = asyncio.run(result)
    if result is False or isinstance(result, GeneratorType | AsyncGeneratorType):
        raise AssertionError(f"a test returned {result}")


def run_class(name: str, tests: type) -> None:
    unittest = sys.modules.get("unittest")
    if unittest and issubclass(tests, unittest.TestCase):
        result = unittest.TestResult()
        result.failfast = True
        unittest.TestLoader().loadTestsFromTestCase(tests).run(result)
        for test, trace in result.errors + result.failures:
            raise AssertionError(f"{test}: {trace.strip().splitlines()[-1]}")
        for test, _ in result.skipped:  # only decorators may skip, because a program can raise SkipTest, too
            method = getattr(test, test.id().rpartition(".")[2], None)
            assert any(getattr(each, "__unittest_skip__", False) for each in (test, method)), f"{test} was skipped"
        assert result.wasSuccessful()
    elif name.startswith("Test"):
        for method in dir(tests):
            if method.startswith("test") and callable(getattr(tests, method)):
                finish(getattr(tests(), method)())


def run_pytest(defined: dict[str, object]) -> None:
    pytest = __import__("pytest")
    due: set[str] = set()

    class Plugin:
        def pytest_itemcollected(self, item: Any) -> None:
            if not any(item.get_closest_marker(mark) for mark in ("skip", "skipif", "xfail")):
                due.add(item.nodeid)

        def pytest_runtest_logreport(self, report: Any) -> None:
            if report.when == "call" and report.passed:
                due.discard(report.nodeid)

    module = sys.modules["test_program"] = ModuleType("test_program")
    path = os.path.abspath("test_program.py")
    vars(module).update(defined, __name__="test_program", __file__=path)
    open(path, "w").close()  # pytest collects files, and finds this one imported
    os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    options = f"-x --tb=no --assert=plain --noconftest --rootdir=. --confcutdir=. -c {os.devnull} -p no:cacheprovider"
    options += " --import-mode=importlib"  # otherwise it would import modules that the program has written
    status = pytest.main([*options.split(), "--basetemp=temporary", path], [Plugin()])
    if status or due:
        raise AssertionError(f"not passed: {min(due, default='pytest')}")
