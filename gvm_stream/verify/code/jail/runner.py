"""Runs test code or calls against a program, inside the sandbox.

The job comes on standard input. Standard output gets the job's token once all tests have passed, or the results of the
calls as JSON; what the program prints is discarded.

The program has the imports and helpers of the prompt, or of `starter` in the gold answer, and its `__main__` part is
not run. With `calls` it also has the names of `typing`, `collections`, `math` and similar modules.

Test code has a process of its own where it can. The program's process is forked before the job is read, so it never
holds the tests, their expected values or the token.
"""

from __future__ import annotations

import builtins
import contextlib
import json
import marshal
import os
import signal
import sys
import time
from collections.abc import Iterable
from types import ModuleType

from .bridge import Bridge
from .kernel import PR_SET_DUMPABLE, prctl
from .script import exit_status, run_file
from .testing import run_tests

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, NoReturn

PROGRAM_MODULES = ("program", "solution", "main")
"""Names by which tests may import the program."""
APART = b"A"
TOGETHER = b"T"
"""The first byte of a job, which says whether the tests have a process of their own."""


def main() -> None:
    bridge = start_program() if os.read(0, 1) == APART else None
    job = marshal.loads(sys.stdin.buffer.read())  # compiled, because the time of large tests is not the program's
    os.ftruncate(0, 0)
    if "__file__" in job.get("names", ()):  # such tests may write files beside it
        os.symlink(job["program"], "program.py")
        job["program"] = os.path.abspath("program.py")
    with open(os.dup(1), "wb") as result:
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        if bridge:
            run_tests(job, *scope_apart(job, bridge))
        else:
            scope = vars(load(job["program"], job["setup"]))
            if "calls" not in job:
                run_tests(job, scope, find(job["entry"], scope) if job["entry"] else None)
        result.write(run_calls(job, scope) if "calls" in job else job["token"])
    os._exit(0)


def new_module(path: str) -> ModuleType:
    module = ModuleType("program")  # not __main__, under which responses put their examples
    module.__file__ = path
    sys.modules.update(dict.fromkeys((*PROGRAM_MODULES, "__main__"), module))
    return module


def load(path: str, setup: list[str]) -> ModuleType:
    module = new_module(path)
    scope = vars(module)
    for source in setup:
        exec(compile(source, "starter.py", "exec", dont_inherit=True), scope)
    run_file(path, scope, getattr(scope.get("annotations"), "compiler_flag", 0))  # the prompt's import from __future__
    return module


def start_program() -> Bridge:
    """Fork the process of the program, and return the bridge to it."""
    prctl(PR_SET_DUMPABLE, 0)  # or the program could open the memory and the files of this process, in /proc
    (from_tests, to_program), (from_program, to_tests) = os.pipe(), os.pipe()
    program = os.fork()
    if program == 0:
        try:
            os.close(to_program)
            os.close(from_program)
            for standard in (0, 1):
                os.dup2(os.open(os.devnull, os.O_RDWR), standard)
            os._exit(exit_status(lambda: serve_program(from_tests, to_tests)))
        finally:
            os._exit(1)
    os.close(from_tests)
    os.close(to_tests)
    return Bridge(from_program, to_program, lambda: end_like(program), tests=True)


def serve_program(incoming: int, outgoing: int) -> None:
    def load_for_tests(path: str, setup: list[str], entry: str, lent: list[str], shared: list[str]) -> object:
        module = load(path, setup)
        scope = vars(module)
        function = find(entry, scope) if entry else None
        for source in lent:
            with contextlib.suppress(Exception):  # it may need more of the test code
                exec(compile(source, "tests.py", "exec", dont_inherit=True), scope)
        bridge.share(shared, scope)
        return module, function

    bridge = Bridge(incoming, outgoing, lambda: os._exit(0), tests=False)
    bridge.serve(load_for_tests)


def end_like(program: int) -> NoReturn:
    """End the tests as the program's process has ended. An exception would be theirs to catch."""
    status = os.waitstatus_to_exitcode(os.waitpid(program, 0)[1])
    if status < 0:  # the first process of a namespace cannot send itself a signal
        os.write(2, f"\n{signal_failure(-status)}".encode())
    os._exit(abs(status))


def signal_failure(number: int) -> str:
    return "out of CPU time or killed" if number == signal.SIGKILL else f"ended by signal {number}"


class ProgramNames(dict[str, object]):
    """The built-in names of test code that runs apart. A name that is not among them is looked up in the program."""

    def __init__(self, program: object, scope: dict[str, Any], assigned: list[str], forwarded: list[str]) -> None:
        super().__init__(vars(builtins))
        self._program, self._scope = program, scope
        self._assigned, self._forwarded = set(assigned), set(forwarded)

    def __missing__(self, name: str) -> object:
        try:
            value = getattr(self._program, name)
        except AttributeError:
            raise KeyError(name) from None
        if callable(value):  # a variable may change
            self[name] = value
        elif name in self._assigned:
            self._forwarded.add(name)
        return value

    def forward_assignments(self) -> None:
        """Move what the tests have assigned to variables of the program there. They read it from there, too."""
        due = {name: self._scope.pop(name) for name in self._scope.keys() & self._forwarded}
        for name, value in due.items():
            if hasattr(self._program, name):
                setattr(self._program, name, value)
                self.pop(name, None)
            else:
                self._forwarded.remove(name)
                self._scope[name] = value


def scope_apart(job: dict[str, Any], bridge: Bridge) -> tuple[dict[str, Any], object]:
    """Load the program in its process. Return the scope of the tests, and the function under test."""
    apart = job["apart"]
    program, entry = bridge.call_first(job["program"], job["setup"], job["entry"], apart["lent"], apart["shared"])
    module = new_module(job["program"])
    scope = vars(module)
    names = scope["__builtins__"] = ProgramNames(program, scope, apart["assigned"], apart["forwarded"])
    exchange_changes_around_sleep(bridge)
    for source in (*job["setup"], *(f"import {name}" for name in apart["modules"])):
        exec(compile(source, "starter.py", "exec", dont_inherit=True), scope)
    for name in apart["replaceable"]:
        with contextlib.suppress(AttributeError):
            scope[name] = getattr(program, name)
    for name in apart["forwarded"]:  # the program has the starter's value, or a newer one
        scope.pop(name, None)
    bridge.before_handover = names.forward_assignments

    def imported(name: str) -> object:
        if name not in job["names"]:
            raise AttributeError(name)
        return getattr(program, name)

    scope["__getattr__"] = imported
    bridge.share(apart["shared"], scope)
    return scope, entry


def exchange_changes_around_sleep(bridge: Bridge) -> None:
    """Tests that sleep may be waiting for a thread of the program to change a value."""
    plain_sleep = time.sleep

    def sleep(seconds: Any, /) -> None:
        bridge.exchange_changes()
        plain_sleep(seconds)
        bridge.exchange_changes()

    time.sleep = sleep


def find(entry: str, scope: dict[str, Any]) -> Any:
    if not entry.isidentifier():
        return eval(entry, scope)  # such as Solution().solve
    return getattr(scope["Solution"](), entry) if hasattr(scope.get("Solution"), entry) else scope[entry]


def run_calls(job: dict[str, Any], scope: dict[str, Any]) -> bytes:
    def number_keys(members: dict[str, object]) -> object:
        numbers = job["apps"] and all(key.removeprefix("-").isdecimal() and str(int(key)) == key for key in members)
        return {int(key): value for key, value in members.items()} if numbers else members

    def plain(value: Any) -> object:
        if hasattr(value, "tolist"):
            return value.tolist()
        return list(value) if isinstance(value, Iterable) else float(value)

    calls = json.loads(job["calls"], object_hook=number_keys)
    results = [json.dumps(find(job["entry"], scope)(*args), default=plain) for args in calls]
    return f"[{','.join(results)}]".encode()
