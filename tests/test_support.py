"""What the other tests rely on: reserved ports, and CPU times that include forks."""

import socket

import pytest

from tests.support import forks
from tests.support.cpu_times import cpu_seconds
from tests.support.ports import reserved_port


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
