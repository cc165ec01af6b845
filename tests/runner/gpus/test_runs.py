"""Whole runs on described cards, which learner and producer emulate."""

from __future__ import annotations

import json

import pytest

from tests.support import ROOT
from tests.support.described_cards import CARDS, environment
from tests.support.stream_processes import (
    CONFIG,
    TIMEOUT_S,
    free_address,
    report,
    started,
    steady,
    wait_for_status,
)
from tests.support.user_process import python

pytestmark = [pytest.mark.stream, pytest.mark.timeout(300)]
EXAMPLE = ROOT / "examples" / "arithmetic"


def test_train_makes_three_updates_on_a_t4(tmp_path):
    call = f"""import gvm_stream
gvm_stream.train("{EXAMPLE}/model", "{EXAMPLE}/heldout.jsonl", reward="math", recipe="recommended", steps=3,
    output_dir="run", prompts_per_step=24, mini_batches=2, max_tokens=48,
    config={{"eval.prompts": 8, "metrics.port": 0, "stream.address": "{free_address()}"}})"""
    said = python(tmp_path, "-c", call, fork=True, **environment(tmp_path, CARDS["T4"][0]))
    assert 'For 1 x Tesla T4 (15 GiB): model.dtype = "float16"' in said
    assert "GPU 0 (Tesla T4): learner, producer-0" in said
    assert report(tmp_path)["policy_versions"] == 3
    assert all(step["stats"]["gpu_memory"] for step in report(tmp_path)["history"]["steps"])


def test_hosts_without_a_gpu_follow_a_learner_that_has_one(tmp_path):
    keys = {"learner__device": "auto", "producer__device": "auto", "model__dtype": "auto", "learner__mini_batches": 1}
    given = steady(tmp_path, run__steps=2, **keys)
    with_gpu = environment(tmp_path, CARDS["24 GB"][0])

    def process(role, **variables):
        return started([role, "--config", str(CONFIG), *given], tmp_path / role, **variables)

    with process("allocator") as allocator, process("producer") as producer:
        wait_for_status(given, lambda status: any(peer.role == "producer" for peer in status.peers))
        with process("learner", **with_gpu) as learner:
            for role, one in (("learner", learner), ("producer", producer), ("allocator", allocator)):
                assert one.wait(TIMEOUT_S) == 0, (tmp_path / role).read_text()
    assert "the learner computes in bfloat16" in (tmp_path / "producer").read_text()
    stored = json.loads((tmp_path / "run" / "config.json").read_text())
    assert (report(tmp_path)["steps"], stored["model"]["dtype"], stored["learner"]["device"]) == (2, "auto", "auto")
