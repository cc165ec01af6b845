"""What is declared is set: every metric of the table moves in a real run, or when what it counts happens."""

from __future__ import annotations

import math
import os
import signal
import time
from pathlib import Path
from urllib.request import urlopen

import pytest
from prometheus_client.parser import text_string_to_metric_families

import gvm_stream
from gvm_stream.stream.metrics import TABLE
from gvm_stream.stream.metrics.table import Spec
from tests.support.ports import occupied
from tests.support.stream_processes import CONFIG, TIMEOUT_S, find, overrides, started, wait_for_status

DID_NOT_HAPPEN = {
    "gvm_learning_rate_too_high": "the rate is a good one",
    "gvm_heldout_fallen": "the model gets no worse",
    "gvm_batches_repeated": "the learner came back",
    "gvm_connections_refused": "a stranger knocks",
    "gvm_curriculum_strength": "the policy is adaptive",
    "gvm_gpu_memory_bytes": "there is a GPU",
    "gvm_gpu_memory_used_bytes": "there is a GPU",
    "gvm_engine_preemptions": "the key-value cache is full",
    "gvm_engine_quarantined": "an engine computes with wrong weights",
    "gvm_gpu_utilization": "there is a GPU",
    "gvm_ledger_conserved": "a bug",
    "gvm_heldout_set_accuracy": "there are several held-out sets",
    "gvm_learner_shared_tokens": "prompts are long enough for prefix trees",
    "gvm_learner_skips": "a batch is skipped",
    "gvm_messages_refused": "a peer breaks the protocol",
    "gvm_process_ended": "a process ends",
    "gvm_producers_missing": "a producer dies",
    "gvm_prompts_quarantined": "a prompt fails too often",
    "gvm_prompts_retired": "a prompt is shown to be dead or solved",
    "gvm_relative_variance": "there is a variance target",
    "gvm_reward_down": "the reward stops working",
    "gvm_reward_part_mean": "the reward has parts",
    "gvm_rollouts_duplicate": "a producer says something twice",
    "gvm_same_cost_rollouts": "the policy is adaptive, or there is a variance target",
    "gvm_same_cost_variance": "the policy is adaptive, or there is a variance target",
    "gvm_spool_waiting": "the disk is slow",
    "gvm_stale_acceptance": "rollouts are too old",
    "gvm_stale_response_tokens": "rollouts are too old",
    "gvm_tokens_clamped": "log-ratios are beyond reason",
    "gvm_judge_calls": "there is a judge",
    "gvm_judge_tokens": "there is a judge",
    "gvm_unscorable": "a verifier fails",
    "gvm_verifier_killed": "a verifier fails",
    "gvm_verifier_waiting": "verification is slow",
    "gvm_weights_fetched_bytes": "a producer is on another host",
}
"""What is still at its start in a healthy run on a CPU, and what would change it."""


def scraped(port: int) -> str:
    with urlopen(f"http://127.0.0.1:{port}/metrics", timeout=60) as answer:
        return answer.read().decode()


def moved(text: str) -> set[str]:
    """The metrics that are not at their start any more."""
    specs = {spec.name: spec for spec in TABLE}
    return {
        family.name
        for family in text_string_to_metric_families(text)
        for sample in family.samples
        if _differs(specs[family.name], sample.value)
    }


def _differs(spec: Spec, value: float) -> bool:
    return not math.isnan(value) if math.isnan(spec.start) else value != spec.start


@pytest.mark.parametrize("name", sorted(DID_NOT_HAPPEN))
def test_what_did_not_happen_would_be_counted(name: str) -> None:
    package = Path(gvm_stream.__file__).parent
    sources = [path.read_text() for path in package.rglob("*.py")]
    assert sum(f'"{name}"' in text for text in sources) >= 2, "declared in the table, and set by somebody"


@pytest.mark.stream
def test_every_metric_is_set_in_a_run_but_for_what_did_not_happen(tmp_path: Path) -> None:
    settings = {
        "run__steps": "100000",
        "allocation__policy": "elimination",
        "allocation__shadow_uniform": "0.3",
        "eval__prompts": "30",
        "allocation__prompts_per_step": "16",
        "learner__kl_coefficient": "0.001",
        "learner__measure_every": "2",
        "producer__slots": "8",  # so that requests wait
        "stream__heartbeat_s": "0.05",
        "sampling__max_tokens": "30",  # some responses are cut off
    }
    wanted = {spec.name for spec in TABLE} - DID_NOT_HAPPEN.keys()
    with occupied(2) as port:
        given = overrides(tmp_path, metrics__port=str(port), **settings)
        ports = (port + 2, port + 3, port + 4)
        with started(["run", str(CONFIG), "--plain", *given], tmp_path / "out.txt") as run:
            wait_for_status(given, lambda status: status.step >= 3)
            seen: set[str] = set()
            deadline = time.monotonic() + TIMEOUT_S

            def watch(names, ports):
                while names - seen and time.monotonic() < deadline:
                    for each in ports:
                        seen.update(moved(scraped(each)))
                    time.sleep(0.2)

            of_producer = [each for each in ports if "gvm_engine_running" in scraped(each)]
            os.kill(learner := find(run.pid, "learner"), signal.SIGSTOP)  # a producer that sets the pace never waits
            watch({"gvm_producer_wait_seconds"}, of_producer)
            os.kill(learner, signal.SIGCONT)
            watch(wanted, ports)
            run.send_signal(signal.SIGINT)
            assert run.wait(TIMEOUT_S) == 130, (tmp_path / "out.txt").read_text()
    assert wanted - seen == set()
