"""The whole stream with vLLM in the producer: real processes, from the command line."""

from __future__ import annotations

import os
import signal
import socket
from pathlib import Path

import psutil
import pytest

from gvm_stream.stream.protocol.local_address import endpoint_of
from gvm_stream.stream.protocol.sockets import is_loopback, parse_address
from tests.support.gate import Gate
from tests.support.ports import reserved_port
from tests.support.stream_processes import (
    COLD,
    CONFIG,
    TIMEOUT_S,
    assert_account_sums,
    descendants,
    free_address,
    gone_within,
    overrides,
    ranks_of,
    report,
    started,
)

pytestmark = [pytest.mark.vllm, pytest.mark.timeout(600)]


def given(folder: Path, **settings: str) -> list[str]:
    cache = {"producer__engine_options__kv_cache_memory_bytes": str(1 << 26)}  # clearing a usual one takes seconds
    return overrides(
        folder,
        producer__engine="vllm",
        **cache,
        **{"run__steps": "6", "allocation__rollouts_per_prompt": "8", "allocation__prompts_per_step": "16", **settings},
    )


@pytest.mark.essential
def test_a_run_continues_when_its_producer_is_killed_or_leaves_and_accounts_for_every_token(tmp_path: Path) -> None:
    """Producers with vLLM also cancel the rollouts that a closed visit does not need. That takes responses of
    different lengths, and enough visits."""
    arguments = given(
        tmp_path, allocation__policy="neyman", allocation__design="sequential", allocation__rounds_ahead="1"
    )
    with Gate(tmp_path) as gate, started(["run", str(CONFIG), *arguments], tmp_path / "out", vllm=True) as run:
        for version, ending in enumerate((signal.SIGKILL, signal.SIGTERM), 1):
            family = [producer := gate.hold(version), *descendants(producer)]
            os.kill(producer, ending)
            gate.release()
            assert gone_within(family, TIMEOUT_S) == []
        config = str(tmp_path / "run" / "config.json")
        with started(["producer", "--config", config, "--name", "another"], tmp_path / "another", COLD) as another:
            processes = [*descendants(run.pid), *descendants(another.pid)]
            assert run.wait(TIMEOUT_S) == 0, (tmp_path / "out").read_text()[-3000:]
            assert another.wait(60) == 0
            assert gone_within(processes, TIMEOUT_S) == []
    content = report(tmp_path)
    assert_account_sums(content)
    assert content["rollouts_by_fate"]["cancelled"] > 0
    assert content["tokens"]["cancelled"] > 0
    assert (content["steps"], content["ledger_conserved"]) == (6, True)
    assert content["max_lag"] <= 1
    said = (tmp_path / "run" / "logs" / "producer-0.log").read_text()
    assert "ends: producer leaves" in said
    assert "quarantined" not in said


@pytest.mark.essential
def test_a_run_with_two_ranks_listens_only_on_loopback_and_in_private_folders(tmp_path: Path) -> None:
    """Also on a cluster that names its network for all programs."""
    weights, metrics = free_address(), reserved_port()
    arguments = given(tmp_path, learner__ranks="2", stream__weights_address=weights, metrics__port=str(metrics))
    networks = [
        {"GLOO_SOCKET_IFNAME": name, "VLLM_HOST_IP": one.address}
        for name, addresses in psutil.net_if_addrs().items()
        for one in addresses
        if one.family == socket.AF_INET and not is_loopback(one.address)
    ]
    command = ["run", str(CONFIG), *arguments]
    with Gate(tmp_path) as gate, started(command, tmp_path / "out", vllm=True, **next(iter(networks), {})) as run:
        producer, ranks = gate.hold(1), ranks_of(run.pid)
        family = {run.pid, *descendants(run.pid)}
        ours = [one for one in psutil.net_connections("all") if one.pid in family and one.laddr]
        allocator = endpoint_of(tmp_path / "run").removeprefix("ipc://")  # it asks for keys, as on its port
        folders = {Path(one.laddr).parent for one in ours if one.family == socket.AF_UNIX and one.laddr != allocator}
        assert folders
        assert [folder for folder in folders if folder.stat().st_mode & 0o077] == []
    listening = [one for one in ours if one.family != socket.AF_UNIX and not one.raddr]
    assert [one for one in listening if not is_loopback(one.laddr.ip)] == []
    assert {producer, ranks[0], ranks[1]} <= {one.pid for one in listening}
    assert {parse_address(weights, "k")[1], metrics} <= {one.laddr.port for one in listening}
