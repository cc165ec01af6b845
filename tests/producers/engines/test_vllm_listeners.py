"""The variables that keep vLLM, gloo and NCCL on loopback, unless a key asks for other machines."""

from __future__ import annotations

import os
from collections.abc import Iterator
from unittest.mock import patch

import pytest

from gvm_stream.producers.engines.vllm.listeners import confine_listeners

OF_CLUSTER = {"GLOO_SOCKET_IFNAME": "ib0", "NCCL_SOCKET_IFNAME": "ib0", "VLLM_HOST_IP": "192.0.2.1"}


@pytest.fixture(autouse=True)
def cluster() -> Iterator[None]:
    with patch.dict(os.environ, OF_CLUSTER):
        yield


@pytest.mark.parametrize(
    ("options", "nccl_address", "kept"),
    [
        ({"tensor_parallel_size": 2}, "", set()),
        ({}, "tcp://127.0.0.1:5712", set()),
        ({}, "tcp://head:5712", {"NCCL_SOCKET_IFNAME"}),
        ({"nnodes": 2}, "", set(OF_CLUSTER)),
        ({"distributed_executor_backend": "ray"}, "", set(OF_CLUSTER)),
    ],
)
def test_the_network_of_a_cluster_is_used_only_if_a_key_asks_for_other_machines(
    options: dict[str, object], nccl_address: str, kept: set[str]
) -> None:
    confine_listeners(options, nccl_address)
    assert {name for name, value in OF_CLUSTER.items() if os.environ[name] == value} == kept


def test_the_sockets_of_workers_are_in_a_private_folder() -> None:
    confine_listeners({}, "")
    assert os.stat(os.environ["VLLM_RPC_BASE_PATH"]).st_mode & 0o077 == 0
