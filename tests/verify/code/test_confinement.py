"""What a program can reach, in namespaces and under Landlock. Every target is made by the test itself."""

import os
import socket
import subprocess
import sys

import pytest

from gvm_stream.verify.code.jail import namespaces
from gvm_stream.verify.code.jail.usage import THREADS
from gvm_stream.verify.code.jail_process import Confinement
from gvm_stream.verify.code.system_calls import compile_filter
from tests.support.programs import PATIENT, cases, confine_by, failure

DAEMON = """\
import contextlib, os
if os.fork() == 0:
    with contextlib.suppress(OSError): os.setsid()
    with contextlib.suppress(OSError): os.setpgid(0, 0)
    if os.fork() == 0:
        while True: pass
"""


def succeeding(*attempts):
    """Return those of the statements that a program can run without an OSError."""
    program = f"""\
import ctypes, os, resource, socket
def call(name, *arguments):
    if getattr(ctypes.CDLL(None), name)(*arguments) < 0: raise OSError
done = []
for number, attempt in enumerate({attempts!r}):
    try: exec(attempt)
    except OSError: continue
    done.append(number)
raise SystemExit(' '.join(['done', *map(str, done)]))
"""
    _, done, numbers = failure(program, limits=PATIENT).partition("failed: done")
    assert done
    return [attempts[int(number)] for number in numbers.split()]


@pytest.mark.essential
@pytest.mark.usefixtures("method")
def test_a_program_neither_reads_nor_changes_the_files_of_its_user(tmp_path):
    file = tmp_path / "answers"
    file.write_text("42")
    before, path = file.stat(), repr(str(file))
    allowed = ["open('own', 'w').write('x')", "open(os.__file__).read()", "os.mkdir('folder')"]
    forbidden = [
        f"open({path})",
        f"open({path}, 'a')",
        f"os.open({path}, os.O_RDONLY | os.O_TRUNC)",
        f"os.truncate({path}, 0)",
        f"os.remove({path})",
        f"os.rename({path}, 'taken')",
        f"os.link({path}, 'linked')",
        f"os.symlink({path}, 'pointer'); open('pointer')",
        f"os.chmod({path}, 0o777)",
        f"os.utime({path}, (0, 0))",
        f"os.setxattr({path}, 'user.mark', b'1')",
        f"os.listdir({str(tmp_path)!r})",
        f"open({str(tmp_path / 'new')!r}, 'w')",
        f"open({__file__!r})",
        "open(os.__file__, 'a')",
        "open(__file__, 'a')",
    ]
    assert succeeding(*allowed, *forbidden) == allowed
    assert (file.stat().st_ctime_ns, os.listdir(tmp_path)) == (before.st_ctime_ns, ["answers"])


@pytest.mark.essential
@pytest.mark.usefixtures("method")
def test_a_program_reaches_no_socket(tmp_path_factory):
    folder = tmp_path_factory.mktemp("s")
    kinds = [
        (socket.AF_INET, socket.SOCK_STREAM, ("127.0.0.1", 0)),
        (socket.AF_INET, socket.SOCK_DGRAM, ("127.0.0.1", 0)),
        (socket.AF_UNIX, socket.SOCK_STREAM, str(folder / "stream")),
        (socket.AF_UNIX, socket.SOCK_DGRAM, str(folder / "datagram")),
        (socket.AF_UNIX, socket.SOCK_STREAM, f"\0{folder}"),
    ]
    listeners = [socket.socket(family, kind) for family, kind, _ in kinds]
    attempts = [f"socket.socketpair(type=socket.SOCK_DGRAM)[0].sendto(b'x', {str(folder / 'datagram')!r})"]
    for listener, (family, kind, address) in zip(listeners, kinds, strict=True):
        listener.bind(address)
        if kind == socket.SOCK_STREAM:
            listener.listen()
        attempts.append(f"socket.socket({family}, {kind}).connect({listener.getsockname()!r})")
    try:
        subprocess.run([sys.executable, "-c", "\n".join(["import socket", *attempts])], check=True)  # unconfined
        assert succeeding(*attempts) == []
    finally:
        for listener in listeners:
            listener.close()


@pytest.mark.parametrize("kind", ["namespaces", "Landlock", "Landlock before Linux 6.12"])
def test_a_program_neither_sees_nor_touches_other_processes(kind, monkeypatch):
    confine_by(kind.split()[0], monkeypatch)
    if "before" in kind:
        older = Confinement("Landlock", compile_filter(namespaces=False, signals=False))
        monkeypatch.setattr("gvm_stream.verify.code.sandbox.confinement", lambda: older)
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as other:
        attempts = [
            f"open('/proc/{other.pid}/environ').read()",
            f"open('/proc/{other.pid}/cmdline').read()",
            f"os.kill({other.pid}, 9)",
            f"os.pidfd_open({other.pid})",
            f"call('ptrace', 16, {other.pid}, 0, 0)",
            f"resource.prlimit({other.pid}, resource.RLIMIT_NOFILE, (0, 0))",
            f"os.setpriority(os.PRIO_PROCESS, {other.pid}, 19)",
        ]
        assert succeeding(*attempts) == []
        other.communicate(b"\n")
    assert other.returncode == 0


@pytest.mark.usefixtures("method")
def test_a_program_has_no_privileges_and_can_gain_none():
    attempts = [
        "call('unshare', 0x10000000)",
        "call('unshare', 0x20000)",
        "call('mount', b'', b'/', None, 4128, None)",
        "call('mount', b'tmpfs', b'.', b'tmpfs', 0, None)",
        "call('msgget', 0, 0o600)",
        "os.chroot('.')",
        "os.mknod('device', 0o20600, os.makedev(1, 3))",
        "call('setrlimit', resource.RLIMIT_CORE, (ctypes.c_long * 2)(1, 1))",
    ]
    assert succeeding(*attempts) == []


@pytest.mark.usefixtures("method")
def test_a_test_inherits_nothing_from_the_user_or_from_the_test_before():
    program = """\
import builtins, os
print(dict(os.environ), os.listdir(), [*filter(os.path.exists, range(64))], hasattr(builtins, "seen"))
os.makedirs("a/b/c")
builtins.seen = open("a/b/file", "w")
"""
    fresh = ("", "{'LANG': 'C.UTF-8'} [] [0, 1, 2] False")
    assert failure(program, cases(fresh, fresh)) == ""


@pytest.mark.usefixtures("method")
@pytest.mark.parametrize(
    ("program", "reason"),
    [
        ("import os, time\nfor _ in range(99): os.fork() or time.sleep(99)\ntime.sleep(99)", "processes|unavailable"),
        ("import os\nfor _ in range(5): os.fork()\nwhile True: pass", "out of CPU time"),
        (f"{DAEMON}raise SystemExit(1)", "exit status 1"),
        ("for n in range(1000): open(str(n), 'wb').write(bytes(60 << 10))\nwhile True: pass", "No space|large files"),
        ("import os\nfor _ in range(999): os.mkdir('deeper'); os.chdir('deeper')\nexit(1)", "status 1|measured"),
    ],
    ids=["many processes", "many at work", "daemon", "many files", "deep folders"],
)
def test_processes_and_files_end_with_the_program(program, reason):
    said = failure(program)
    assert any(each in said for each in reason.split("|")), said


def test_in_namespaces_a_fork_bomb_costs_only_its_own_verdict(monkeypatch):
    confine_by("namespaces", monkeypatch)
    # It ends at 1,024 processes, so that a failure of this test does not take the machine with it.
    said = failure("import os, time\nfor _ in range(10):\n try: os.fork()\n except OSError: pass\ntime.sleep(99)")
    assert "processes" in said or "time" in said


@pytest.mark.skipif(namespaces.LINUX < (6, 14), reason="this kernel has one pid_max for all namespaces")
def test_in_namespaces_the_kernel_refuses_further_processes_even_to_root(monkeypatch):
    confine_by("namespaces", monkeypatch)
    script = """
import os
from gvm_stream.verify.code.jail import namespaces
namespaces._become_first_process()
namespaces._limit_process_ids()
for children in range(1000):  # each keeps its id, since none is reaped
    try: os.fork() or os._exit(0)
    except BlockingIOError: break
print(children)
"""
    children = int(subprocess.check_output([sys.executable, "-c", script]))
    assert THREADS <= children < namespaces.RESERVED_PIDS + THREADS


@pytest.mark.usefixtures("method")
@pytest.mark.parametrize(
    "program",
    [
        "print(2 * int(open('/dev/stdin').read()))",
        "import numpy\nprint(int(numpy.linalg.det([[2, 0], [0, int(input())]]).round()))",
        "import threading as t\nt.stack_size(1 << 28)\nt.Timer(0.01, lambda: print(2 * int(input()))).start()",
        "import asyncio\nasync def f(): print(2 * int(input()))\nasyncio.run(f())",
        "import tempfile\nwith tempfile.TemporaryFile(), tempfile.TemporaryDirectory(): print(2 * int(input()))",
        "import subprocess, sys\nsubprocess.run([sys.executable, '-c', 'print(2 * int(input()))'])",
        "import datetime, hashlib, random, sqlite3, uuid\nsqlite3.connect('db').execute('create table t(x)')\n"
        "uuid.uuid4(), datetime.datetime.now(), random.SystemRandom().random()\nprint(2 * int(input()))",
    ],
    ids=["/dev/stdin", "numpy", "threads", "asyncio", "tempfile", "subprocess", "libraries"],
)
def test_the_interpreter_and_its_libraries_work(program):
    assert failure(program, limits=PATIENT) == ""
