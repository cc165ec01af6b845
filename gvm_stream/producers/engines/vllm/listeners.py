"""Keeps the sockets of vLLM and its workers on this machine, and its Unix sockets to this user."""

from __future__ import annotations

import atexit
import os
import tempfile
import uuid
from collections.abc import Mapping
from functools import cache
from typing import Any

from gvm_stream.stream.protocol.loopback import keep_on_loopback
from gvm_stream.stream.weights.shared_folder import SharedFolder

LONGEST_ROOT = 32
"""Length of the longest temporary folder that leaves room for vLLM's names in the 107 bytes of a socket's path."""


def confine_listeners(options: Mapping[str, Any], nccl_address: str) -> None:
    """Call this before vLLM starts with these `producer.engine_options` and this `stream.nccl_address`."""
    if _spans_machines(options):
        return
    keep_on_loopback(nccl_address)
    os.environ["VLLM_HOST_IP"] = "127.0.0.1"
    os.environ["VLLM_RPC_BASE_PATH"] = _private_folder()


def _spans_machines(options: Mapping[str, Any]) -> bool:
    return (
        options.get("nnodes", 1) != 1
        or options.get("distributed_executor_backend") not in (None, "uni", "mp")
        or options.get("data_parallel_backend") == "ray"
        or "data_parallel_address" in options
    )


@cache
def _private_folder() -> str:
    """Return a folder for the sockets over which workers get prompts. Without it, only the umask protects them."""
    root = os.environ.get("VLLM_RPC_BASE_PATH") or tempfile.gettempdir()
    if len(os.fsencode(root)) > LONGEST_ROOT and os.access("/tmp", os.W_OK):
        root = "/tmp"
    private = SharedFolder(root, "vllm", uuid.uuid4().hex)
    atexit.register(private.close)
    return str(private.folder)
