"""The whole stream with vLLM in the producer: real processes, from the command line."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

import pytest

from gvm_stream.wire.messages import Status
from tests.support.stream_processes import (
    CONFIG,
    TIMEOUT_S,
    assert_account_sums,
    descendants,
    find,
    gone_within,
    overrides,
    report,
    started,
    wait_for_status,
)

pytestmark = [pytest.mark.vllm, pytest.mark.timeout(600)]


def given(folder: Path, **settings: str) -> list[str]:
    cache = {"producer__engine_options__kv_cache_memory_bytes": str(1 << 26)}  # clearing a usual one takes seconds
    return overrides(folder, producer__engine="vllm", **cache, **{"run__steps": "8", **settings})


def wait_for_new_producer(arguments: list[str], since: float) -> None:
    """Wait until a producer that has joined after `since` is at work in a run that trains."""

    def at_work(status: Status) -> bool:
        producers = [peer for peer in status.peers if peer.role == "producer" and peer.connected and peer.in_flight]
        return status.step >= 1 and any(peer.joined_s < time.monotonic() - since for peer in producers)

    wait_for_status(arguments, at_work)


def test_a_run_goes_on_when_its_producer_is_killed_or_leaves_and_accounts_for_every_token(tmp_path: Path) -> None:
    """Producers with vLLM also cancel the rollouts that a closed visit does not need."""
    arguments = given(
        tmp_path, allocation__policy="neyman", allocation__design="sequential", allocation__rounds_ahead="1"
    )
    with started(["run", str(CONFIG), *arguments], tmp_path / "out") as run:
        for ending in (signal.SIGKILL, signal.SIGTERM):
            wait_for_new_producer(arguments, time.monotonic())
            producer = find(run.pid, "producer")
            family = [producer, *descendants(producer)]
            os.kill(producer, ending)
            assert gone_within(family, 60) == []
        config = str(tmp_path / "run" / "config.json")
        with started(["producer", "--config", config, "--name", "another"], tmp_path / "another") as another:
            wait_for_new_producer(arguments, time.monotonic())
            processes = [*descendants(run.pid), *descendants(another.pid)]
            assert run.wait(TIMEOUT_S) == 0, (tmp_path / "out").read_text()[-3000:]
            assert another.wait(60) == 0
            assert gone_within(processes, 5) == []
    content = report(tmp_path)
    assert_account_sums(content)
    assert content["rollouts_by_fate"]["cancelled"] > 0
    assert content["tokens"]["cancelled"] > 0
    assert (content["final_version"], content["ledger_conserved"]) == (8, True)
    assert content["max_lag"] <= 1
    said = (tmp_path / "run" / "logs" / "producer-0.log").read_text()
    assert "ends: producer leaves" in said
    assert "quarantined" not in said
