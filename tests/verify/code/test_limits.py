"""The limits of a program count what it uses in one test, and neither the sandbox's work nor the machine's load."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

from gvm_stream.config import CodeSection
from gvm_stream.verify.code.sandbox import library_imports, open_sandbox
from tests.support.programs import LIMITS, PATIENT, cases, failure

ANSWER = "\nprint(2 * int(input()))"


def computing(seconds):
    return f"import time\nend = time.process_time() + {seconds}\nwhile time.process_time() < end: pass"


def test_a_fixed_cost_is_not_multiplied_by_the_number_of_tests():
    gold = cases(*((n, 2 * n) for n in range(8)))
    assert failure(computing(0.1) + ANSWER, gold, CodeSection(cpu_s=0.5, wall_s=0.5)) == ""


def test_each_test_has_the_limit_on_time():
    program = f"if input() == '3': print(6); exit()\n{computing(1)}\nprint(-2)"
    assert failure(program, limits=CodeSection(cpu_s=0.2)) == "code: test 2 of 2 failed: out of CPU time"


def test_the_time_of_test_code_is_not_that_of_the_program():
    gold = json.dumps({"asserts": f"{computing(0.35)}\nassert f() == 1"})
    assert failure(f"{computing(0.35)}\ndef f(): return 1", gold, CodeSection(cpu_s=0.5)) == ""


def test_waiting_for_a_core_is_not_the_time_of_a_program():
    cores = os.sched_getaffinity(0)
    with ExitStack() as stack, open_sandbox(CodeSection(wall_s=0.5)) as sandbox:
        os.sched_setaffinity(0, {min(cores)})
        stack.callback(os.sched_setaffinity, 0, cores)
        for _ in range(4):
            rival = subprocess.Popen([sys.executable, "-S", "-c", "while True: pass"], start_new_session=True)
            stack.enter_context(rival)
            stack.callback(rival.kill)
        (sandbox.folder / "program.py").write_text(computing(0.25))
        assert sandbox.run("program.py", "").failure == ""


@pytest.mark.usefixtures("method")
def test_libraries_are_imported_once_for_the_later_tests():

    with open_sandbox(PATIENT) as sandbox:
        (sandbox.folder / "program.py").write_text("import sys\nprint('msgspec' in sys.modules)")
        assert sandbox.run("program.py", "").stdout == b"False\n"
        sandbox.import_ahead("import msgspec")
        assert sandbox.run("program.py", "").stdout == b"True\n"
    assert failure(f"from msgspec import json{ANSWER}", cases((1, 2), (2, 4), (3, 6)), PATIENT) == ""


def test_only_imports_that_a_program_cannot_skip_are_made_ahead():
    assert library_imports("'text'\nimport os\nfrom a import b\nexit()\nimport c") == "from a import b"


@pytest.mark.usefixtures("method")
def test_imports_that_are_made_ahead_are_confined_and_may_fail(tmp_path):
    with open_sandbox(PATIENT) as sandbox:
        (sandbox.folder / "program.py").write_text("import sys\nprint('msgspec' in sys.modules)")
        sandbox.run("program.py", "")
        sandbox.import_ahead(f"import msgspec\nopen({str(tmp_path / 'file')!r}, 'w')")
        assert sandbox.run("program.py", "").stdout == b"False\n"
    assert not os.listdir(tmp_path)


@pytest.mark.usefixtures("method")
@pytest.mark.parametrize(
    "program",
    [
        "with open('file', 'wb') as file: file.write(bytes(15 << 20))",
        "for n in range(2000): open(str(n), 'w').close()",
        "files = [open(str(n), 'w') for n in range(200)]",
        "import threading as t\nt.stack_size(1 << 30)\nthread = t.Thread(target=int)\nthread.start()",
        "import threading as t\nmeet = t.Barrier(200)\nfor _ in range(200): t.Thread(target=meet.wait).start()",
        "import mmap\nuntouched = mmap.mmap(-1, 1 << 30)",
    ],
    ids=["large file", "many files", "open files", "large stack", "many threads", "reserved memory"],
)
def test_a_program_may_use_all_that_its_limits_allow(program):
    assert failure(program + ANSWER, cases((1, 2)), CodeSection(memory_mib=64, output_kib=1)) == ""


@pytest.mark.usefixtures("method")
@pytest.mark.parametrize("gold", [cases((1, 2)), json.dumps({"asserts": "assert f() == 1"})])
def test_memory_that_a_program_fills_is_limited(gold):
    program = "import time\nfilled = b'x' * (300 << 20)\ntime.sleep(99)\nprint(input())\ndef f(): pass"
    assert failure(program, gold, LIMITS).endswith("out of memory")
