"""Keeps the sockets of gloo and NCCL on loopback when all their peers are on this machine.

Neither library authenticates its peers. Left alone, gloo listens on the address of the host's name, and NCCL on the
first interface other than loopback. Both read a variable instead, which many clusters set for all programs, so its
value is replaced.
"""

from __future__ import annotations

import os
import sys

from gvm_stream.stream.protocol.sockets import is_loopback, parse_address

INTERFACE = "lo" if sys.platform == "linux" else "lo0"


def keep_on_loopback(nccl_address: str) -> None:
    """Call this before the first process group is made. NCCL has one interface for all groups of a process, so it is
    left alone if `nccl_address`, the value of `stream.nccl_address`, asks for other machines."""
    os.environ["GLOO_SOCKET_IFNAME"] = INTERFACE
    if not nccl_address or is_loopback(parse_address(nccl_address, "stream.nccl_address")[0]):
        os.environ["NCCL_SOCKET_IFNAME"] = INTERFACE
