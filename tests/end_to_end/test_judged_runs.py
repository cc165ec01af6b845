"""Whole runs with rewards that see the group, and with a judge."""

import json
import os

import pytest

import gvm_stream
from tests.support import ROOT, forks
from tests.support.chat_api import chat_api
from tests.support.gate import Gate
from tests.support.stream_processes import (
    find,
    free_address,
    kill,
    report,
    started,
    wait_for_status,
)

pytestmark = pytest.mark.stream
EXAMPLE = ROOT / "examples" / "arithmetic"
PLACES = """
def places(completions, prompts):
    print("group", len(completions), len(set(prompts)))
    return [1 + sum(own > other for other in completions) for own in completions]
"""


@pytest.mark.essential
def test_no_group_is_judged_in_part_when_a_producer_and_the_allocator_are_killed(tmp_path):
    (tmp_path / "places.py").write_text(PLACES)
    config = {
        "run": {"dir": str(run := tmp_path / "run"), "steps": 5, "producers": 2, "recipe": "rloo"},
        "model": {"path": str(EXAMPLE / "model")},
        "data": {"train": str(EXAMPLE / "heldout.jsonl"), "format": "raw", "max_prompt_tokens": 32},
        "sampling": {"max_tokens": 8, "temperature": 2.0},
        "allocation": {"rollouts_per_prompt": 6, "prompts_per_step": 4},
        "stream": {"address": (address := free_address()), "heartbeat_s": 0.3},
        "producer": {"engine": "transformers", "slots": 8, "threads": 1},
        "verifier": {"kind": "python", "function": "places.py:places", "overlong": {"mode": "score"}},
        "eval": {"prompts": 5, "samples": 6, "every_steps": 0},
        "metrics": {"port": 0},
    }
    (file := tmp_path / "run.json").write_text(json.dumps(config))
    given = [f"--stream.address={address}"]
    with Gate(tmp_path) as gate, started(["run", str(file)], tmp_path / "out") as process:
        wait_for_status(given, lambda status: sum(peer.role == "producer" for peer in status.peers) == 2)
        kill(gate.hold(1))
        wait_for_status(given, lambda status: status.expired)
        kill(find(process.pid, "allocator"))
        gate.open()
        assert process.wait(200) == 0, (tmp_path / "out").read_text()
    assert {line for log in run.glob("logs/rewards-*") for line in log.read_text().splitlines()} == {"group 6 1"}
    content = report(tmp_path)
    used = sum(content["rollouts_by_fate"].get(fate, 0) for fate in ("trained", "zero_signal"))
    assert (used, content["ledger_conserved"], content["flaky_prompts"]) == (5 * 4 * 6, True, [])


@forks.quick_start()
def test_a_ranking_judge_trains_to_its_budget_and_its_key_is_in_no_file(tmp_path):
    os.environ["OPENAI_API_KEY"] = key = "sk-in-no-file-at-all"  # `quick_start` restores the variables
    rows = [{"prompt": f"{a}+{b}*{a}-{b}="} for a in range(11, 21) for b in range(11, 21)]
    with chat_api(delay=0.05) as api:
        result = gvm_stream.train(
            EXAMPLE / "model", rows, output_dir=tmp_path / "run", max_judge_calls=60, max_tokens=60,
            judge={"url": api.url, "model": "mock", "rubric": "Longer is better.", "mode": "rank",
                   "api_key_env": "OPENAI_API_KEY"},
            system="Be brief.",
            config={"metrics.port": 0, "stream.address": free_address()},
        )  # fmt: skip
    assert result.report["reason"] == "run.max_judge_calls = 60 is reached"
    assert result.report["judge"] == {"calls": len(api.requests), "tokens": 100 * len(api.requests)}
    assert all(data["prompt"].startswith("system: Be brief.") for data in api.data)
    census = result.report["history"]["steps"][-1]["census"]["prompts"]
    assert (census["solved"], census["hopeless"]) == (0, 0)
    assert not any(key.encode() in file.read_bytes() for file in tmp_path.rglob("*") if file.is_file())
