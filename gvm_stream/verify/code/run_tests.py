"""Judges a program by its tests, and tests by whether a program that does nothing passes them."""

from __future__ import annotations

import ast
import builtins
import json
import marshal
import secrets
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar

import msgspec

from gvm_stream.config import CodeSection
from gvm_stream.verify.code.compare import FLOAT, same_output, same_value
from gvm_stream.verify.code.confinement import require_sandbox
from gvm_stream.verify.code.extract import extract_program
from gvm_stream.verify.code.gold import CodeGold, read_tests
from gvm_stream.verify.code.jail import runner
from gvm_stream.verify.code.jail_process import SHOWN, SandboxError
from gvm_stream.verify.code.sandbox import (
    BridgeTimeoutError,
    ProgramExit,
    Sandbox,
    common_imports,
    library_imports,
    open_sandbox,
)
from gvm_stream.verify.code.suite import read_suite
from gvm_stream.verify.code.syntax import Definition, Import, bound_names, is_stub, starter_statements
from gvm_stream.verify.verdict import Verdict, VerdictScored, VerdictUnscorable

ROUNDING = 1e-9
"""Largest relative tolerance in test code, which states wider ones itself."""
_GIVEN = "string re collections heapq bisect copy math random itertools functools operator builtins typing"
CALL_SETUP = (
    "".join(f"from {module} import *\n" for module in _GIVEN.split())
    + f"import json, sys, {', '.join(_GIVEN.split())}\nsys.setrecursionlimit(50_000)\n"
)
"""Imports that the sites which publish call-based tasks provide to every solution."""
HOLLOW = """\
class _Hollow:
    __call__ = __getattr__ = __add__ = __sub__ = __mul__ = __abs__ = lambda *_, **__: _Hollow()
    __bool__ = lambda _: {truth}
globals().update(dict.fromkeys({names}, _Hollow()))
"""
"""A program that has all the names that tests ask for, and computes nothing."""
EMPTY_PASSES = "an empty program passes the tests"

_shared: ContextVar[Sandbox | None] = ContextVar("sandbox", default=None)


def verify_code(gold: str, response: str, settings: CodeSection) -> Verdict:
    """Return reward 1 if the program in the response passes all tests, otherwise 0.

    `settings` limits each run of the program: one test on standard input, or all other tests together.
    If the sandbox fails, the response is unscorable.
    """
    try:
        task = JudgeTask(read_tests(gold))
    except (ValueError, RecursionError) as error:
        return VerdictUnscorable(f"unreadable gold: {error}", "unreadable_gold")
    try:
        program = extract_program(response, task.names, task.gold.starter)
    except RecursionError:
        return VerdictScored(0.0, rule="code: too deeply nested")
    if not program.strip():
        return VerdictScored(0.0, rule="code: no program")
    try:
        with open_sandbox(task.with_room(settings)) as sandbox:
            failure, expected = task.run(program, sandbox)
            if failure:
                return VerdictScored(0.0, program[:SHOWN], expected[:SHOWN], f"code: {failure}")
            if problem := task.problem(sandbox):  # not every gold answer has been through the check of the data
                return VerdictUnscorable(f"unreadable gold: {problem}", "unreadable_gold")
    except BridgeTimeoutError as error:
        return VerdictUnscorable(str(error), "timeout")
    except (OSError, SandboxError) as error:
        return VerdictUnscorable(f"sandbox failed: {error}", "sandbox")
    count = len(task.gold.tests or task.gold.calls)
    return VerdictScored(1.0, program[:SHOWN], rule=f"code: passed {count or 'its'} tests")


def readable_gold(gold: str) -> str:
    """Return what is wrong with a gold answer, in words, or an empty string if it can be used. Raise ConfigError if
    no program can be run here."""
    try:
        task = JudgeTask(read_tests(gold))
    except (ValueError, RecursionError) as error:
        return f"not the tests of a program: {error}"
    require_sandbox()
    try:
        with shared_sandbox(CodeSection()) as sandbox:
            return task.problem(sandbox)
    except (OSError, SandboxError) as error:
        return f"the tests cannot be tried, because the sandbox failed: {error}"


@contextmanager
def shared_sandbox(settings: CodeSection) -> Iterator[Sandbox]:
    """Let all calls of `readable_gold` within the block use one sandbox, instead of starting one each."""
    with ExitStack() as stack:
        sandbox = _shared.get() or stack.enter_context(open_sandbox(settings))
        stack.callback(_shared.reset, _shared.set(sandbox))
        yield sandbox


def _optional_import(node: ast.stmt) -> str:
    """Return the source of a statement. A module that the prompt imports matters only to programs that use it."""
    source = ast.unparse(node)
    optional = isinstance(node, Import) and "__future__" not in source
    return f"try: {source}\nexcept ImportError: pass" if optional else source


class JudgeTask:
    def __init__(self, gold: CodeGold) -> None:
        """Raise ValueError if the tests cannot be run."""
        self.gold = gold
        entry = {gold.entry.rpartition(".")[2]} if gold.entry and not gold.tests else set()
        starter = starter_statements(gold.starter)
        given: list[ast.stmt] = [
            node
            for node in starter
            if isinstance(node, Definition | Import | ast.Assign | ast.AnnAssign)
            and not is_stub(node)
            and getattr(node, "name", "") not in entry
        ]
        self._suite = read_suite(gold.asserts, gold.entry, given) if gold.asserts else None
        self._setup = "\n".join(map(_optional_import, given))
        self._given = bound_names(*given)
        self._empty = "\n".join(ast.unparse(node) for node in starter if is_stub(node))
        self.names = entry | (self._suite.names - self._given if self._suite else set())
        """Names that the tests may need the program to define."""

    def with_room(self, settings: CodeSection) -> CodeSection:
        """Return limits that the right output does not exceed. They are coarse, because a program can read them."""
        sizes = [len(case.stdout.encode(errors="replace")) for case in self.gold.tests]
        size = max([len(json.dumps([call.returns for call in self.gold.calls])), *sizes])
        return msgspec.structs.replace(settings, output_kib=max(settings.output_kib, 1 << (size >> 8).bit_length()))

    def problem(self, sandbox: Sandbox) -> str:
        """Return why the tests tell nothing about a program, or an empty string if they do."""
        if self.gold.tests:
            return "" if any(case.stdout.strip() for case in self.gold.tests) else EMPTY_PASSES
        if self.gold.calls:
            return "" if any(call.returns not in (None, [None]) for call in self.gold.calls) else EMPTY_PASSES
        if self._suite and "*" not in self._given and self._suite.compared.difference(self._given, dir(builtins)):
            return ""  # as for most rows, there is no need to try
        # Without a stub the entry is missing, for which a program would fail before its tests.
        entry = self.gold.entry.partition("(")[0].partition(".")[0]
        empty = self._empty or f"globals().setdefault({entry!r}, globals()['__builtins__'].get({entry!r}))"
        if self._passes(empty, sandbox):
            return EMPTY_PASSES
        names = [entry, *self.names.difference(dir(builtins), ["__file__"])]
        if not all(self._passes(HOLLOW.format(truth=truth, names=names), sandbox) for truth in (False, True)):
            return ""
        return "the tests pass whatever the program's functions return"

    def _passes(self, program: str, sandbox: Sandbox) -> bool:
        try:
            return not self.run(program, sandbox)[0]
        except BridgeTimeoutError:  # tests may follow the attributes of a hollow object for ever
            return False

    def run(self, program: str, sandbox: Sandbox) -> tuple[str, str]:
        """Return why a program fails and what was expected of it. The first is empty if it passes."""
        (sandbox.folder / "program.py").write_text(program, encoding="utf-8", errors="replace")
        if self.gold.tests:
            return self._run_cases(program, sandbox)
        if self._suite is None:
            return self._run_calls(program, sandbox)
        token = secrets.token_bytes(16)  # only a run that reached the end prints it
        tolerance = min(sandbox.settings.tolerance, ROUNDING)
        ended = self._run_job(
            program, sandbox, [self._setup], token=token, tolerance=tolerance, **self._suite._asdict()
        )
        failure = ended.failure or ("" if ended.stdout == token else "the program ended before its tests")
        return failure, self.gold.asserts

    def _run_cases(self, program: str, sandbox: Sandbox) -> tuple[str, str]:
        cases, modules = self.gold.tests, common_imports(program)
        floats = any("." in case.stdout and FLOAT.search(case.stdout) for case in cases)
        for number, case in enumerate(cases, 1):
            ended = sandbox.run("program.py", case.stdin, modules)
            got = ended.stdout.decode(errors="replace")
            if ended.failure or not same_output(got, case.stdout, sandbox.settings.tolerance, floats=floats):
                failure = ended.failure or f"printed {got[:SHOWN]!r}"
                return f"test {number} of {len(cases)} failed: {failure}", case.stdout
            if number == 1 and len(cases) > 2 and (imports := library_imports(program)):
                sandbox.import_ahead(imports)
        return "", ""

    def _run_calls(self, program: str, sandbox: Sandbox) -> tuple[str, str]:
        """The expected results stay outside the sandbox."""
        gold, tolerance = self.gold, sandbox.settings.tolerance
        setup = [CALL_SETUP, self._setup]
        ended = self._run_job(
            program, sandbox, setup, calls=json.dumps([call.args for call in gold.calls]), apps=gold.apps
        )
        try:
            results = json.loads(ended.stdout)
        except (ValueError, RecursionError):
            results = None
        if ended.failure or not isinstance(results, list) or len(results) != len(gold.calls):
            return ended.failure or "the program ended before its tests", ""
        expected = [call.returns for call in gold.calls]
        wrapped = gold.apps and all(isinstance(value, list) and len(value) == 1 for value in expected)
        if wrapped and not same_value(results, expected, tolerance):
            expected = [value for (value,) in expected]
        for number, (got, value) in enumerate(zip(results, expected, strict=True), 1):
            if not same_value(got, value, tolerance):
                return f"test {number} of {len(results)} failed: returned {got!r:.{SHOWN}}", repr(value)
        return "", ""

    def _run_job(self, program: str, sandbox: Sandbox, setup: list[str], **job: object) -> ProgramExit:
        job |= {"program": str(sandbox.folder / "program.py"), "setup": setup, "entry": self.gold.entry}
        apart = bool(job.get("apart"))
        given = (runner.APART if apart else runner.TOGETHER) + marshal.dumps(job)
        return sandbox.run(None, given, common_imports(program, *setup, self.gold.asserts), tests_apart=apart)
