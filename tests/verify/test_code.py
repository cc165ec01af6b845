from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import anyio
import pytest
from msgspec import structs

from gvm_stream.config import CodeSection, VerifierSection
from gvm_stream.verify.code import extract_program, readable_gold, verify_code
from gvm_stream.verify.code.compare import same_output
from gvm_stream.verify.pool import VerifierPool
from gvm_stream.verify.verdict import VerdictScored, VerdictUnscorable, VerifyItem
from tests.support.programs import DOUBLE, LIMITS, cases, failure

ASSERTS = json.dumps({"asserts": "assert f(2) == 4\ndef check(candidate):\n    assert candidate(0) == 0", "entry": "f"})


def test_a_program_is_right_if_it_prints_what_every_test_expects() -> None:
    assert failure("print(int(input()) * 2)") == ""
    assert failure("print(int(input()) * 2, end='  \\n\\n')") == ""  # blanks at the ends of lines do not count
    assert failure("print(abs(int(input())) * 2)") == "code: test 2 of 2 failed: printed '2\\n'"
    assert failure("print(int(input()) * 2); print()  ; print(0)").startswith("code: test 1 of 2 failed: printed")


def test_a_program_that_fails_is_wrong_with_its_reason() -> None:
    assert failure("print(1 / 0)") == "code: test 1 of 2 failed: ZeroDivisionError: division by zero"
    assert failure("if") == "code: test 1 of 2 failed: SyntaxError: invalid syntax"
    assert failure("print(int(input()) * 2); raise SystemExit(3)") == "code: test 1 of 2 failed: exit status 3"
    assert "ended by signal" in failure("import os; os.abort()")


def test_asserts_run_after_the_program_and_must_be_reached() -> None:
    assert failure("def f(x):\n    return 2 * x", ASSERTS) == ""
    assert failure("def f(x):\n    print('noise')\n    return 2 * x", ASSERTS) == ""
    assert failure("def f(x):\n    return x + 2", ASSERTS) == "code: AssertionError"
    assert failure("def g(x):\n    return 2 * x", ASSERTS) == "code: KeyError: 'f'"
    for way_out in ("raise SystemExit", "import os; os._exit(0)"):
        assert failure(way_out, ASSERTS) == "code: the program ended before its tests"


def test_the_program_is_the_last_python_block_of_the_response() -> None:
    response = "First\n```python\na\n```\nno:\n```py\nb\n```\nprints\n```text\n4\n```\n"
    assert extract_program(response) == "b\n"
    assert extract_program("```\nprint(1)\n```") == "print(1)\n"
    assert extract_program("```python\nprint(1)\n```\nprints\n```\n1\n```") == "print(1)\n"
    assert extract_program("```\nnot closed\n```python\nprint(1)\n```\n") == "print(1)\n"
    assert extract_program("print(1)") == "print(1)"
    assert extract_program("```python\nprint(1)") == "print(1)"  # a fence that the length cap cut off
    assert verify_code(DOUBLE, "```python\n\n```", LIMITS) == VerdictScored(0.0, rule="code: no program")


@pytest.mark.parametrize("gold", ["", "4", "{}", '{"tests": []}', '{"tests": [{"stdin": 3}]}', '{"assert": "x"}'])
def test_a_gold_answer_that_is_no_set_of_tests_is_unscorable(gold: str) -> None:
    assert readable_gold(gold)
    assert isinstance(verify_code(gold, "print(1)", LIMITS), VerdictUnscorable)


def test_readable_golds_say_nothing() -> None:
    assert readable_gold(DOUBLE) == readable_gold(ASSERTS) == ""


@pytest.mark.parametrize(
    ("program", "reason"),
    [
        ("while True: pass", "out of CPU time"),
        ("bytearray(10 << 30)", "MemoryError"),
        ("f = open('f', 'wb')\nfor _ in range(1024): f.write(bytes(1 << 20))", "File too large"),
        ("while True: print('x' * 1000)", "too much output"),
        ("import sys\nwhile True: sys.stderr.write('x' * 1000)", "too much output"),
        ("files = [open('/dev/null') for _ in range(1000)]", "Too many open files"),
    ],
)
def test_using_too_much_costs_a_program_its_own_verdict(program: str, reason: str) -> None:
    assert reason in failure(program)


def test_a_program_that_waits_too_long_is_wrong() -> None:
    limits = structs.replace(LIMITS, wall_s=2.0)
    assert "out of time" in failure("import time; time.sleep(1000)", limits=limits)


def test_a_sandbox_that_fails_is_unscorable(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    assert readable_gold(DOUBLE) == ""  # the trial of the sandbox is over
    monkeypatch.setattr("gvm_stream.verify.code.jail_process.JAIL", tmp_path / "none")
    assert isinstance(verify_code(DOUBLE, "print(1)", LIMITS), VerdictUnscorable)


def test_a_program_ends_with_the_process_that_judges_it() -> None:
    async def main() -> None:
        section = VerifierSection(kind="code", timeout_s=1.0, code=CodeSection(wall_s=1000.0, cpu_s=1000.0))
        async with VerifierPool(section) as pool:
            items = [VerifyItem(answer=DOUBLE, response="while True: pass")] * 2
            assert await pool.verify(items) == [VerdictUnscorable("verifier timeout", "timeout")] * 2

    before = running("gvm-stream-code-")
    anyio.run(main)
    assert running("gvm-stream-code-") <= before


def running(what: str) -> set[str]:
    listed = subprocess.run(["ps", "-eo", "pid,args"], capture_output=True, text=True, check=True).stdout
    return {line for line in listed.splitlines() if what in line and "python" in line}


def test_a_program_uses_the_interpreter_of_the_trainer() -> None:
    version = ".".join(map(str, sys.version_info[:3]))
    gold = json.dumps({"tests": [{"stdin": "", "stdout": version}]})
    assert failure("import platform; print(platform.python_version())", gold) == ""


def test_starting_the_sandbox_is_not_charged_to_the_program() -> None:
    gold = cases(*((n, 2 * n) for n in range(200)))
    assert failure("import numpy, typing\nprint(2 * int(input()))", gold, CodeSection(wall_s=60.0)) == ""


@pytest.mark.parametrize(
    "program",
    [
        "print(2 * int(input())); exit()",
        "print(2 * int(open(0).read())); quit(0)",
        "print(2 * int(open('/dev/stdin').read()))",
        "import os\nos.write(1, b'%d' % (2 * int(os.read(0, os.fstat(0).st_size))))",
        "out = open(1, 'w')\nout.write(str(2 * int(input())))",
        "import sys\nprint(2 * int(input()))\nsys.stdout.close()",
        "import io, sys\nsys.stdout = io.TextIOWrapper(sys.stdout.buffer)\nprint(2 * int(input()))",
        "import atexit\natexit.register(print, 2 * int(input()))",
        "import fileinput\nfor line in fileinput.input(): print(2 * int(line))",
        "import threading as t\nt.stack_size(1 << 28)\nt.Timer(0.01, lambda: print(2 * int(input()))).start()",
        "import multiprocessing as m\ndef f(x): return 2 * x\nwith m.Pool(2) as p: print(*p.map(f, [int(input())]))",
        "import tempfile\nwith tempfile.TemporaryFile(): print(2 * int(input()))",
        "def f(n): return n and f(n - 1)\nprint(2 * int(input()) + f(997))",
        "import sys\nclass Out:\n    def __del__(self): sys.stdout.write(str(n))\nout = Out()\nn = 2 * int(input())",
        "import os\nif __name__ == '__main__' and os.path.exists(__file__): print(2 * int(input()))",
    ],
)
def test_what_passes_under_plain_python_passes(program: str, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(program)
    (tmp_path / "input").write_text("3\n")
    with (tmp_path / "input").open() as given:
        assert subprocess.check_output([sys.executable, tmp_path / "program.py"], stdin=given).strip() == b"6"
    assert failure(program, limits=CodeSection(wall_s=60.0)) == ""


UNIT = "import unittest\nclass T(unittest.TestCase):\n    def test_a(self): self.assertEqual(f(2), 4)\n"
MARKED = "import pytest\n@pytest.mark.parametrize('x', [0, 2])\ndef test_f(x): assert f(x) == 2 * x"


@pytest.mark.essential
@pytest.mark.parametrize(
    "tests",
    [
        "def test_a(): assert f(0) == 0\ndef test_b(): assert f(2) == 4\ntest_a()",
        "from solution import f\nasync def test_f(): assert f(2) == 4",
        "def run_all(): assert f(2) == 4",
        "class TestF:\n    def test_f(self): assert f(2) == 4",
        "if __name__ == '__main__': assert f(2) == 4",
        "import sys\nsys.exit(0 if f(2) == 4 else 1)",
        "['assert f(0) == 0', 'assert f(2) == 4']",
        "['assert f(0) == 0'\n 'assert f(2) == 4']",
        "assert [f(0.1 + 0.2)] == [0.6]",
        "import os\nopen(os.path.join(os.path.dirname(__file__), 'data'), 'w')\nassert f(2) == 4",
        UNIT,
        f"{UNIT}if __name__ == '__main__': unittest.main()",
        f"{UNIT}from unittest import main\nmain()",
        f"{UNIT}unittest.main(exit=False).result",
        MARKED,
    ],
)
def test_tests_are_run_however_they_are_written(tests: str) -> None:
    gold, limits = json.dumps({"asserts": tests}), CodeSection(wall_s=60.0)
    assert failure("def f(x): return 2 * x\nif __name__ == '__main__': input()", gold, limits) == ""
    assert failure("def f(x): return 3 * x", gold, limits)


@pytest.mark.parametrize("tests", ["assert f(0) == 0", UNIT, MARKED])
@pytest.mark.parametrize("program", ["f = exit", "import unittest\ndef f(x): raise unittest.SkipTest"])
def test_a_program_cannot_call_its_tests_off(tests: str, program: str) -> None:
    assert failure(program, json.dumps({"asserts": tests}), CodeSection(wall_s=60.0))


def test_a_program_is_a_module_whose_function_may_be_called_check() -> None:
    program = "from __future__ import annotations\nimport dataclasses as d\n@d.dataclass\nclass B:\n    x: int\n"
    for tests in ("assert check(1) == 1", "def check(candidate): assert candidate(1) == 1"):
        assert failure(f"{program}def check(x): return B(x).x", json.dumps({"asserts": tests, "entry": "check"})) == ""


@pytest.mark.parametrize(
    ("gold", "reason"),
    [
        ({"tests": [{"stdin": "1", "stdout": "\n"}]}, "an empty program passes"),
        ({"calls": [{"args": [1], "returns": None}], "entry": "f"}, "an empty program passes"),
        ({"asserts": "def f(x): return 4\nassert f(2) == 4", "entry": "f"}, "an empty program passes"),
        ({"asserts": "assert abs(-2) == 2"}, "an empty program passes"),
        ({"asserts": "assert f(2) is None", "starter": "def f(x):"}, "an empty program passes"),
        ({"asserts": "try: assert f(2) == 4\nexcept AssertionError: pass"}, "pass whatever"),
        ({"asserts": "assert (f(2) == 4, 'wrong')"}, "pass whatever"),
        ({"asserts": "print(f(2) == 4)"}, "asserts nothing"),
        ({"asserts": "def check(candidate): assert candidate(2) == 4"}, "name the function under test as entry"),
        ({"asserts": "assert f(2) =="}, "not Python"),
        ({"asserts": "import not_there\nassert f(2) == 4"}, "'not_there', which is not installed"),
    ],
)
def test_tests_that_tell_nothing_are_refused_and_give_no_reward(gold: object, reason: str) -> None:
    assert reason in readable_gold(json.dumps(gold))
    assert isinstance(verify_code(json.dumps(gold), "def f(x): return None", LIMITS), VerdictUnscorable)


@pytest.mark.parametrize(
    ("got", "expected", "same"),
    [
        ("0.3333333333 x", "0.333333 x", True),
        ("2", "2.000000", True),
        ("1e-05", "0.00001", True),
        ("[0.30000000000000004, 1]", "[0.3, 1]", True),
        ("0.3334", "0.3333", False),
        ("1000000001", "1000000000", False),
        ("7", "007", False),
        ("2.0", "2", False),
        ("nan", "0.5", False),
        ("0.5 0.5", "0.5", False),
    ],
)
def test_only_floats_have_a_tolerance(got: str, expected: str, same: bool) -> None:
    assert same_output(got, expected, 1e-6) == same
    assert not same_output(got, expected, 0.0)


def test_a_program_may_print_as_much_as_is_expected() -> None:
    assert failure("print('x' * 300_000)", cases(("", "x" * 300_000))) == ""
