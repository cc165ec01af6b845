"""A fork behaves as a newly started Python, and where it could not, a new Python is started."""

import ctypes
import json
import os
import resource
import signal
import subprocess
import sys
from contextlib import contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from gvm_stream.common.forks import preload
from gvm_stream.common.forks.client import ForkedProcess, fork_module, start_module, wait_for_imports
from gvm_stream.common.forks.request import OFF, VARIABLE, CannotFork, why_off
from gvm_stream.common.processes.logs import NOT_FORKED
from gvm_stream.forks import run_imports
from gvm_stream.forks.owner import fork_server
from tests.support.stream_processes import TIMEOUT_S, gone_within

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="other systems have no fork server")

DESCRIBE = """
import faulthandler, json, os, signal, sys
print(json.dumps([
    __name__, sys.argv, sys.orig_argv, sys.path, os.getcwd(), os.getsid(0) == os.getpid(), faulthandler.is_enabled(),
    open("/proc/self/cmdline").read().rstrip("\\0"), os.listdir("/proc/self/fd"), os.environ["CUDA_VISIBLE_DEVICES"],
    [str(signal.getsignal(number)) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGCHLD)],
    list(signal.pthread_sigmask(signal.SIG_BLOCK, [])),
]))
"""
PAUSE = "import signal; signal.pause()"


@contextmanager
def own_server(*modules):
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv(VARIABLE, raising=False)
        paths = os.environ.get("PYTHONPATH", "").split(os.pathsep)
        patch.setenv("PYTHONPATH", os.pathsep.join(path for path in paths if not path.endswith("deprecations")))
        with fork_server(modules=modules) as folder:
            wait_for_imports(folder)
            yield folder


@pytest.fixture
def server():
    with own_server() as folder:
        yield folder


def start(server, folder, code, **variables):
    (folder / "program.py").write_text(code)
    with open(os.devnull) as nothing, (folder / "out").open("w") as out:
        streams = nothing.fileno(), out.fileno(), out.fileno()
        return start_module("program", ["a b", "c"], streams, os.environ | {VARIABLE: server} | variables, str(folder))


def output(server, folder, code, *, not_forked="", **variables):
    """`not_forked` is a part of the reason that a new Python must be given."""
    told = f"import os; assert {not_forked!r} in (why := os.environ.get({NOT_FORKED!r}, '')), why\n"
    process = start(server, folder, told + code, **variables)
    assert process.wait() == 0, (folder / "out").read_text()
    assert isinstance(process, ForkedProcess) != bool(not_forked)
    return (folder / "out").read_text()


def test_a_fork_finds_itself_as_a_new_python_does(server, tmp_path):
    variables = {"CUDA_VISIBLE_DEVICES": "3", "PYTHONFAULTHANDLER": "1"}
    variables["PYTHONPATH"] = os.pathsep.join(["near", os.environ["PYTHONPATH"], "/far"])
    fork = output(server, tmp_path, DESCRIBE, **variables)
    assert json.loads(fork) == json.loads(output(OFF, tmp_path, DESCRIBE, not_forked=f"{VARIABLE} is 0", **variables))


def test_forks_draw_different_random_numbers(tmp_path):
    code = "import random, numpy; print(random.random(), numpy.random.rand())"
    with own_server("random", "numpy.random") as server:
        assert len({word for _ in range(2) for word in output(server, tmp_path, code).split()}) == 4


def test_exit_statuses_and_signals_are_reported(server, tmp_path):
    assert start(server, tmp_path, "raise SystemExit(7)").wait() == 7
    assert start(server, tmp_path, "1 / 0").wait() == 1
    assert "ZeroDivisionError" in (tmp_path / "out").read_text()
    for number in (signal.SIGTERM, signal.SIGKILL):
        process = start(server, tmp_path, PAUSE)
        assert process.poll() is None
        process.send_signal(number)
        assert process.wait() == -number


def test_other_variables_or_process_attributes_get_a_new_python(server, tmp_path):
    for name in ("OMP_NUM_THREADS", "MALLOC_ARENA_MAX", "PYTHONHASHSEED", "UNHEARD_OF"):
        output(server, tmp_path, "", not_forked=name, **{name: "13"})
    before = os.umask(0o057)
    try:
        output(server, tmp_path, "", not_forked="rights, limits or cores")
    finally:
        os.umask(before)
    output(server, tmp_path, "")


@pytest.mark.parametrize(
    ("code", "reason"),
    [
        ("1 / 0", "could not import library: ZeroDivisionError"),
        ("import threading as t; t.Thread(target=t.Event().wait, name='idler').start()", "started the thread idler"),
    ],
)
def test_nothing_is_forked_after_an_import_that_fails_or_starts_a_thread(code, reason, tmp_path, monkeypatch):
    (tmp_path / "library.py").write_text(code)
    monkeypatch.chdir(tmp_path)
    with own_server("library") as server:
        output(server, tmp_path, "", not_forked=reason)


@pytest.mark.parametrize("answer", [0, preload.CUDA_ERROR_NOT_INITIALIZED])
def test_nothing_is_forked_once_the_cuda_driver_is_initialised(answer, monkeypatch):
    monkeypatch.setitem(sys.modules, "torch", None)
    monkeypatch.setattr("threading.active_count", lambda: 1)
    monkeypatch.setattr(ctypes, "CDLL", lambda *_: SimpleNamespace(cuDeviceGetCount=lambda _: answer))
    with nullcontext() if answer else pytest.raises(CannotFork, match="initialised CUDA"):
        preload.require_forkable()


def test_the_server_survives_sigterm_and_takes_its_forks_along_if_it_is_killed(server, tmp_path):
    process = start(server, tmp_path, PAUSE)
    parent = psutil.Process(process.pid).parent()
    parent.terminate()
    (other := tmp_path / "other").mkdir()
    output(server, other, "")
    parent.kill()
    assert gone_within([process.pid], TIMEOUT_S) == []
    assert process.wait() == -signal.SIGKILL
    output(server, other, "", not_forked="the fork server")


def test_forks_end_in_order_after_the_owner_is_killed_and_then_nothing_is_left(server):
    code = f"""
import os, psutil
from gvm_stream.common.forks import client
from gvm_stream.forks import owner
with owner.fork_server(modules=()) as server:
    client.wait_for_imports(server)
    fork = client.fork_module("json.tool", [], (0, 1, 2), os.environ | {{"{VARIABLE}": server}})
    print(psutil.Process(fork.pid).ppid(), server, flush=True)
    os.kill(os.getpid(), 9)
"""
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", code], stdin=pipe, stdout=pipe, text=True) as owner:
        pid, folder = owner.stdout.readline().split()
        owner.wait()
        assert owner.communicate("42")[0] == "42\n"
    assert gone_within([int(pid)], TIMEOUT_S) == []
    assert not Path(folder).exists()


def test_a_running_server_is_used_again_unless_it_lacks_variables(server, tmp_path):
    with fork_server() as same, fork_server({"OMP_NUM_THREADS": "13"}, ()) as other:
        assert same == server != other
        wait_for_imports(other)
        output(other, tmp_path, "", OMP_NUM_THREADS="13")
    output(server, tmp_path, "")


@pytest.mark.parametrize("reason", ["variable", "macos", "sitecustomize"])
def test_there_is_no_server_where_every_python_must_start_again(reason, tmp_path, monkeypatch):
    if reason == "variable":
        monkeypatch.setenv(VARIABLE, OFF)
    elif reason == "macos":
        monkeypatch.setattr(sys, "platform", "darwin")
    else:
        (tmp_path / "sitecustomize.py").touch()
        monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with fork_server() as server:
        assert {"variable": VARIABLE, "macos": "Linux only"}.get(reason, reason) in why_off(server)


@pytest.mark.parametrize("name", ["psutil.py", "sitecustomize.py"])
def test_a_file_on_the_import_path_that_a_fork_would_not_read_gets_a_new_python(name, server, tmp_path):
    (own := tmp_path / "own").mkdir()
    path = os.pathsep.join([str(own), os.environ["PYTHONPATH"]])
    (own / "mine.py").write_text("print('mine')")
    assert output(server, tmp_path, "import mine", PYTHONPATH=path) == "mine\n"
    (own / name).write_text("print('read')")
    assert output(server, tmp_path, "import psutil", not_forked=str(own / name), PYTHONPATH=path) == "read\n"


def test_the_reason_for_a_new_python_is_in_its_log_or_in_that_of_the_caller(server, tmp_path, caplog):
    code, reason = (
        "from gvm_stream.common.processes import logs; logs.set_up_logging('p', 'producer')",
        "environment variables have changed since the fork server began: X",
    )
    assert f"p I this process is not forked: {reason}" in output(server, tmp_path, code, not_forked=reason, X="1")
    with caplog.at_level("INFO"):
        assert fork_module("program", [], (0, 1, 2), os.environ | {VARIABLE: server, "X": "1"}) is None
    assert f"program is not forked: {reason}" in caplog.text


def test_forks_do_not_need_the_right_to_change_their_command_line(tmp_path, monkeypatch):
    forbid = "import os, sys; sys.addaudithook(lambda _, given: given[:1] == ('/proc/self/mem',) and os.close(-1))"
    (tmp_path / "library.py").write_text(forbid)
    monkeypatch.chdir(tmp_path)
    with own_server("library") as server:
        assert "forks.server" in output(server, tmp_path, "print(open('/proc/self/cmdline').read())")


def test_a_fork_gets_the_callers_limit_of_open_files(server, tmp_path):
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (999, before[1]))
    try:
        assert output(server, tmp_path, "print(os.sysconf('SC_OPEN_MAX'))") == "999\n"
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


@pytest.mark.parametrize(
    ("gpus", "keys", "started"),
    [
        (1, {}, True),
        (0, {}, False),
        (2, {}, False),
        (1, {"producer.engine": "transformers"}, False),
        (1, {"producer.device": "cpu"}, False),
    ],
)
def test_vllm_is_imported_early_only_where_it_is_likely_to_get_the_one_gpu(monkeypatch, gpus, keys, started):
    monkeypatch.setattr(run_imports, "visible_gpus", lambda: [object()] * gpus)
    monkeypatch.setattr(run_imports, "vllm_release", lambda: "0.32")
    monkeypatch.setattr(run_imports, "separate_server", lambda *_: nullcontext("folder"))
    with run_imports.vllm_server_for({}, keys) as folder:
        assert bool(folder) == started
