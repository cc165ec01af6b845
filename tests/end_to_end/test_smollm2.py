"""A real language model through the whole stream, on vLLM; its tokenizer and chat template. Minutes."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from gvm_stream.config.file import load_config
from gvm_stream.tasks.data.prepare import load_tokenizer, prepare_prompts
from tests.support.stream_processes import ROOT, assert_account_sums, overrides, report, started

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

CONFIG = ROOT / "examples" / "smollm2_sums.toml"


@pytest.fixture(scope="module", autouse=True)
def prompts() -> None:
    subprocess.run([sys.executable, "-m", "examples.smollm2.make"], cwd=ROOT, check=True)


def test_smollm2_trains_through_the_stream(tmp_path: Path) -> None:
    arguments = overrides(tmp_path, run__steps="2", eval__prompts="8", eval__samples="1", stream__silence_s="60")
    with started(["run", str(CONFIG), *arguments], tmp_path / "out") as run:
        assert run.wait(800) == 0, (tmp_path / "out").read_text()[-3000:]
    content = report(tmp_path)
    assert_account_sums(content)
    assert (content["final_version"], content["ledger_conserved"]) == (2, True)
    assert content["rollouts_by_fate"]["trained"] > 0
    assert all(0 <= content[key] <= 1 for key in ("heldout_before", "heldout_after"))


def test_smollm2_is_asked_in_its_own_template_once() -> None:
    config = load_config(CONFIG, ["data.format=chat"])
    tokenizer = load_tokenizer(config.model.path)
    prompt = prepare_prompts(config.data, tokenizer, end_tokens=()).train[0]
    text = str(tokenizer.decode(memoryview(prompt.tokens).cast("i").tolist()))
    assert text.endswith(f"<|im_start|>user\n{prompt.text}<|im_end|>\n<|im_start|>assistant\n")
    assert text.count("<|im_start|>") == text.count("<|im_end|>") + 1 == 3  # system, user, assistant


def test_in_bfloat16_a_correct_vllm_passes_and_every_fault_is_found() -> None:
    command = [sys.executable, "-m", "benchmarks.faults.self_test", "--json", "--seeds=3", "--faulty-seeds=1"]
    found = json.loads(subprocess.run(command, cwd=ROOT, check=True, capture_output=True).stdout.splitlines()[-1])
    for alarms in (found["self_test"], found["canary"]):
        assert alarms.pop("none") == 0
        assert set(alarms.values()) == {1}
