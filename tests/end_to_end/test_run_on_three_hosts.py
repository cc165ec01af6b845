"""A whole run on three hosts, with keys, whose cable to the producer is pulled until the allocator gives it up."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import msgspec
import pytest

from gvm_stream.config.file import load_config
from gvm_stream.stream.protocol.keys import create_keys
from tests.support import forks
from tests.support.gate import Gate
from tests.support.namespaces import Hosts, hosts
from tests.support.stream_processes import CONFIG, TIMEOUT_S, assert_account_sums, started

STEPS = 4
ON_HOST = "tests.support.on_host"


def write_config(folder: Path, network: Hosts) -> Path:
    values = {
        "run.dir": str(folder / "run"),
        "run.steps": str(STEPS),
        "stream.address": f"tcp://{network.address('allocator')}:5710",
        "stream.weights_address": f"tcp://{network.address('learner')}:5711",
        "stream.keys": str(folder / "keys"),
        "stream.heartbeat_s": "0.5",
        "stream.silence_s": "4",
        "allocation.prompts_per_step": "8",
        "eval.prompts": "8",
        "eval.samples": "1",
        "eval.every_steps": "0",
        "metrics.port": "0",
    }
    config = load_config(CONFIG, [f"{key}={value}" for key, value in values.items()])
    path = folder / "config.json"
    path.write_bytes(msgspec.json.encode(config))
    return path


def status(network: Hosts, config: Path) -> dict[str, Any]:
    done = forks.run(
        "-m", ON_HOST, network.namespace("allocator"), "gvm_stream", "status", "--json", "--config", config
    )
    return dict(json.loads(done.stdout)) if done.returncode == 0 else {}


@pytest.mark.stream
@pytest.mark.timeout(300)
def test_a_run_on_three_hosts_survives_a_network_partition(tmp_path: Path) -> None:
    create_keys(tmp_path / "keys")
    (tmp_path / "run").mkdir()
    # The producer's host does not see the learner's files: it fetches the weights.
    apart = ("tests.support.matrix.forks", str(tmp_path / "run"))
    with hosts("allocator", "learner", "producer") as network, Gate(tmp_path) as gate:
        config = write_config(tmp_path, network)

        def start(role, *wrapper):
            words = [network.namespace(role), *wrapper, "gvm_stream", role, "--config", str(config)]
            return started(words, tmp_path / f"{role}.log", module=ON_HOST)

        with start("allocator") as allocator, start("learner"), start("producer", *apart):
            gate.hold(1)
            network.cut("producer")
            gate.open()
            while "a producer to join" not in str((in_the_cut := status(network, config)).get("waits")):
                time.sleep(1)  # another host: there is no event to wait for
            network.mend("producer")
            assert allocator.wait(TIMEOUT_S) == 0
    assert in_the_cut["step"] < STEPS
    assert any(wait["what"] == "a producer to join" for wait in in_the_cut["waits"])
    report = json.loads((tmp_path / "run" / "report.json").read_text())
    assert (report["outcome"], report["steps"], report["ledger_conserved"]) == ("finished", STEPS, True)
    assert_account_sums(report)
    assert report["final_version"] == STEPS
    assert report["max_lag"] <= 1
    assert report["faults"]["producers_lost"] >= 1
