"""Runs test code or calls against a program, as a script inside the sandbox. It uses only the standard library.

The job comes on standard input. Standard output gets the job's token once all tests have passed, or the results of the
calls as JSON; what the program prints is discarded.

The program has the imports and helpers of the prompt, or of `starter` in the gold answer, and its `__main__` part is
not run. With `calls` it also has the names of `typing`, `collections`, `math` and similar modules. `assert f(x) == 0.3`
forgives a relative error of 1e-9, unless `verifier.code.tolerance` is 0.
"""

from __future__ import annotations

import json
import marshal
import math
import os
import sys
from collections.abc import Iterable
from types import AsyncGeneratorType, CoroutineType, GeneratorType, ModuleType

TYPE_CHECKING = False  # importing typing takes longer than most tests
if TYPE_CHECKING:
    from typing import Any, NoReturn

PROGRAM_MODULES = ("program", "solution", "main")
"""Names by which tests may import the program."""


class End(SystemExit):
    """An exit that the test code asks for. One that the program asks for passes no test."""


def main() -> None:
    job = marshal.loads(sys.stdin.buffer.read())  # compiled, because the time of large tests is not the program's
    os.ftruncate(0, 0)
    with open(os.dup(1), "wb") as result:
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        module = ModuleType("program")  # not __main__, under which responses put their examples
        module.__file__ = job["program"]
        sys.modules.update(dict.fromkeys((*PROGRAM_MODULES, "__main__"), module))
        scope = vars(module)
        for source in job["setup"]:
            exec(compile(source, "starter.py", "exec", dont_inherit=True), scope)
        flags = getattr(scope.get("annotations"), "compiler_flag", 0)  # the prompt's import from __future__
        with open(job["program"], "rb") as file:
            exec(compile(file.read(), job["program"], "exec", flags, dont_inherit=True), scope)
        result.write(run_calls(job, scope) if "calls" in job else run_tests(job, scope))
    os._exit(0)


def find(entry: str, scope: dict[str, Any]) -> Any:  # noqa: ANN401
    if not entry.isidentifier():
        return eval(entry, scope)  # such as Solution().solve
    return getattr(scope["Solution"](), entry) if hasattr(scope.get("Solution"), entry) else scope[entry]


def run_calls(job: dict[str, Any], scope: dict[str, Any]) -> bytes:
    def number_keys(members: dict[str, object]) -> object:
        numbers = job["apps"] and all(key.removeprefix("-").isdecimal() and str(int(key)) == key for key in members)
        return {int(key): value for key, value in members.items()} if numbers else members

    def plain(value: Any) -> object:  # noqa: ANN401
        if hasattr(value, "tolist"):
            return value.tolist()
        return list(value) if isinstance(value, Iterable) else float(value)

    calls = json.loads(job["calls"], object_hook=number_keys)
    results = [json.dumps(find(job["entry"], scope)(*args), default=plain) for args in calls]
    return f"[{','.join(results)}]".encode()


def run_tests(job: dict[str, Any], scope: dict[str, Any]) -> bytes:
    def end(status: object = None) -> NoReturn:
        raise End(status)

    entry = find(job["entry"], scope) if job["entry"] else None
    called: set[str] = set()
    before = dict(scope)
    scope.update(__name__="__main__", __called__=called.add, __end__=end, __later__=lambda *_, **__: 0)
    scope["__close__"] = lambda got, expected: got == expected or close(got, expected, job["tolerance"])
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
    return bytes(job["token"])


def close(got: Any, expected: object, tolerance: float) -> bool:  # noqa: ANN401
    if isinstance(expected, float) and isinstance(got, float):
        return math.isclose(got, expected, rel_tol=tolerance)
    if isinstance(expected, list | tuple | dict) and type(got) is type(expected) and len(got) == len(expected):
        keys = expected if isinstance(expected, dict) else range(len(expected))
        return all(close(got[key], expected[key], tolerance) for key in keys)
    return bool(got == expected)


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
        def pytest_itemcollected(self, item: Any) -> None:  # noqa: ANN401
            if not any(item.get_closest_marker(mark) for mark in ("skip", "skipif", "xfail")):
                due.add(item.nodeid)

        def pytest_runtest_logreport(self, report: Any) -> None:  # noqa: ANN401
            if report.when == "call" and report.passed:
                due.discard(report.nodeid)

    module = sys.modules["test_program"] = ModuleType("test_program")
    path = os.path.abspath("test_program.py")
    vars(module).update(defined, __name__="test_program", __file__=path)
    open(path, "w").close()  # pytest collects files, and finds this one imported
    os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    options = f"-x --tb=no --assert=plain --noconftest --rootdir=. --confcutdir=. -c {os.devnull} -p no:cacheprovider"
    status = pytest.main([*options.split(), "--basetemp=temporary", path], [Plugin()])
    if status or due:
        raise AssertionError(f"not passed: {min(due, default='pytest')}")


if __name__ == "__main__":
    main()
