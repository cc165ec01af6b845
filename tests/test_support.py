"""What the other tests rely on: reserved ports, CPU times that include forks, and the end of their servers."""

import signal
import socket
import subprocess
import sys

import pytest

from tests.support import ROOT, forks
from tests.support.cpu_times import cpu_seconds
from tests.support.ports import reserved_port
from tests.support.stream_processes import TIMEOUT_S, alive, gone_within


def test_a_reserved_port_is_taken_for_others_and_open_to_its_server_again_and_again():
    address = "127.0.0.1", reserved_port()
    for _ in range(2):
        with socket.socket() as other, pytest.raises(OSError, match="in use"):
            other.bind(address)
        with socket.create_server(address), socket.create_connection(address):
            pass


@pytest.mark.stream
def test_the_cpu_time_of_a_fork_that_has_ended_is_counted():
    forks.environment()
    before = cpu_seconds()
    forks.output("-c", "import time\nwhile time.process_time() < 0.3: pass")
    assert cpu_seconds() - before > 0.25


@pytest.mark.parametrize("signal_number", [signal.SIGTERM, signal.SIGKILL])
def test_a_server_in_a_session_of_its_own_ends_when_the_tests_are_stopped(signal_number):
    code = (
        "import subprocess, sys; from tests.support.reaper import reaping\n"
        "with reaping(): print(subprocess.Popen(['sleep', '999'], start_new_session=True).pid, flush=True); input()"
    )
    with subprocess.Popen(
        [sys.executable, "-c", code], cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as tests:
        server = int(tests.stdout.readline())
        assert alive(server)
        tests.send_signal(signal_number)
        assert gone_within([server], TIMEOUT_S) == []
