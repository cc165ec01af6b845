"""Kernels that refuse system calls, and Pythons and systems that lack them."""

import json
import os
import platform
import signal
import subprocess
import sys

import pytest

from gvm_stream.commands.doctor import machine, memory
from gvm_stream.common.processes import system
from tests.support.refusing_kernel import NO_CONFINEMENT, NO_NAMESPACES, OLD_KERNEL, wrapper
from tests.support.stream_processes import CONFIG, TIMEOUT_S, free_address, gone_within, overrides
from tests.support.user_process import python

JUDGE = """
import json, sys
from gvm_stream.config import VerifierSection
from gvm_stream.verify.blocking import BlockingVerifier
from gvm_stream.verify.verdict import VerifyItem

gold = json.dumps({"tests": [{"stdin": "2", "stdout": "4"}]})
with BlockingVerifier(VerifierSection(kind="code")) as verifier:
    verdicts = verifier.verify([VerifyItem(answer=gold, response=program) for program in sys.argv[1:]])
print(json.dumps([getattr(verdict, "reward", None) for verdict in verdicts]))
"""
REFUSAL = "error: the sandbox of the code verifier cannot run programs here: "
RIGHT = "print(2 * int(input()))"


def judged(folder, calls, *programs, **variables):
    *said, rewards = python(folder, "-c", JUDGE, *programs, wrapper=wrapper(calls), **variables).splitlines()
    return json.loads(rewards), said


@pytest.mark.parametrize("calls", [OLD_KERNEL, NO_NAMESPACES], ids=["old kernel", "no namespaces"])
def test_a_restricted_system_confines_programs_without_a_word(calls, tmp_path):
    writes = f"open({str(tmp_path / 'written')!r}, 'w'); {RIGHT}"
    writes_own = "open('own', 'w'); print(2 * int(open('/dev/stdin').read()))"
    assert judged(tmp_path, calls, RIGHT, writes, writes_own) == ([1, 0, 1], [])
    assert not (tmp_path / "written").exists()


@pytest.mark.parametrize(
    ("calls", "first", "reason"),
    [
        (NO_CONFINEMENT, "", "use Linux 5.13 or newer with Landlock"),
        ("prctl", "", "prctl: Function not implemented"),
        ("", "platform.system = lambda: 'Darwin'", "it needs Linux"),
    ],
)
def test_a_sandbox_that_cannot_work_refuses_the_run_in_one_sentence(calls, first, reason, tmp_path):
    script = f"import platform, sys\n{first}\nfrom gvm_stream.commands.cli import main\nsys.exit(main(sys.argv[1:]))"
    run = ["run", "--example=arithmetic", "--verifier.kind=code", "--verifier.answer_marker="]
    run.append(f"--stream.address={free_address()}")
    (line,) = python(tmp_path, "-c", script, *run, wrapper=wrapper(calls), status=2).splitlines()
    assert line.startswith(REFUSAL)
    assert reason in line
    assert not (tmp_path / "runs").exists()


@pytest.mark.stream
def test_rows_that_name_the_verifier_code_are_refused_where_nothing_confines_programs(tmp_path):
    rows = [{"prompt": f"{number}+1=", "answer": "assert f(2) == 4", "kind": "code"} for number in range(64)]
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    given = overrides(
        tmp_path, data__train=str(tmp_path / "rows.jsonl"), data__verifier_column="kind", data__heldout=""
    )
    printed = python(tmp_path, "-m", "gvm_stream", "run", CONFIG, *given, wrapper=wrapper(NO_CONFINEMENT), status=2)
    assert printed.splitlines()[-1].startswith(REFUSAL)


def test_a_temporary_folder_too_long_for_a_socket_does_not_stop_the_verifier(tmp_path):
    (long := tmp_path / ("job" * 40)).mkdir()
    assert judged(tmp_path, "", RIGHT, TMPDIR=str(long))[0] == [1]


@pytest.mark.parametrize("calls", ["", "prctl"])
def test_a_process_ends_with_its_parent(calls):
    child = "import signal, time; from gvm_stream.common.processes.system import end_with_parent; import os\n"
    child += "end_with_parent(signal.SIGKILL); print(os.getpid(), flush=True); time.sleep(99)"
    parent = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {child!r}])"
    with subprocess.Popen([*wrapper(calls), sys.executable, "-c", parent], stdout=subprocess.PIPE) as process:
        pid = int(process.stdout.readline())
        assert gone_within([pid], 0.2) == [pid]
        process.send_signal(signal.SIGKILL)
        assert gone_within([pid], TIMEOUT_S) == []


def test_functions_that_only_linux_has_may_be_missing(monkeypatch, tmp_path):
    for name in ("memfd_create", "sched_getaffinity", "fdatasync"):
        monkeypatch.delattr(os, name, raising=False)
    with system.memory_file() as file:
        file.write(b"text")
        system.sync_data(file.fileno())
        assert os.pread(file.fileno(), 9, 0) == b"text"
    assert system.cpu_count() == os.cpu_count()
    assert memory.available_memory() > 0
    assert machine.shared_memory(tmp_path / "no shm").result == "warn"


def test_windows_is_refused_in_one_sentence(tmp_path):
    first = "import platform, sys; platform.system = lambda: 'Windows'; import gvm_stream.allocator\n"
    (line,) = python(
        tmp_path, "-c", f"{first}from gvm_stream.__main__ import main; sys.exit(main())", status=2
    ).splitlines()
    assert "this is Windows" in line
    assert "this is Windows" in python(tmp_path, "-c", f"{first}gvm_stream.train", status=1)


KEEPS = """
import psutil
from gvm_stream.common.processes.system import keep_freed_memory, return_freed_memory

def resident_after(*steps):
    for step in steps:
        step()
    return (psutil.Process().memory_info().rss - before) >> 20

def use():
    return [b"x" * (50 << 20) for _ in range(4)]

before = psutil.Process().memory_info().rss
print(resident_after(use), resident_after(lambda: keep_freed_memory(1 << 30), use), resident_after(return_freed_memory))
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other allocators keep what they like")
def test_freed_memory_is_kept_until_it_is_returned(tmp_path):
    usual, kept, returned = map(int, python(tmp_path, "-c", KEEPS).split())
    assert max(usual, returned) < 20 < 50 <= kept


@pytest.mark.parametrize(
    ("line", "limit", "stat"),
    [("0::/job/step", "job/memory.max", "anon"), ("4:memory:/hidden", "memory/memory.limit_in_bytes", "total_rss")],
)
def test_the_memory_limit_of_a_job_or_container_is_found(tmp_path, line, limit, stat):
    limit = tmp_path / "sys/fs/cgroup" / limit
    files = {tmp_path / "proc/self/cgroup": line, limit: "900", limit.with_name("memory.stat"): f"{stat} 200\nfile 650"}
    for path, text in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text + "\n")
    assert list(system.cgroup_memory(tmp_path)) == [(900, 200)]
