"""The lines that `train` prints before its first batch, and those that it only logs."""

from __future__ import annotations

import json
from itertools import takewhile

import pytest
from transformers import AutoModelForCausalLM

import gvm_stream
from tests.support import ROOT
from tests.support.stream_processes import free_address

pytestmark = [pytest.mark.stream, pytest.mark.usefixtures("quick_start")]

EXAMPLE = ROOT / "examples" / "arithmetic"
ROWS = [json.loads(line) for line in (EXAMPLE / "train.jsonl").read_text().splitlines()[:60]]


def notices(capsys, folder, model, **arguments):
    """Return the lines before the first progress line, and the log."""
    capsys.readouterr()
    gvm_stream.train(
        model, ROWS, output_dir=folder, config={"metrics.port": 0, "stream.address": free_address()}, **arguments
    )
    printed = capsys.readouterr()
    assert "Loading weights" not in printed.err
    lines = takewhile(lambda line: "  batch " not in line, printed.out.splitlines())
    return list(lines), (folder / "logs" / "train.log").read_text()


def test_a_plain_call_prints_only_its_run_directory_and_what_it_will_take(tmp_path, capsys):
    lines, log = notices(capsys, tmp_path, EXAMPLE / "model", steps=2)
    assert [line.split()[:2] for line in lines] == [["run", "directory"], ["Calculated,", "not"]]
    assert "Evaluations take" in log


def test_a_script_for_an_older_trl_prints_what_affects_its_result_and_logs_all(tmp_path, capsys):
    args = {
        **{"max_prompt_length": 40, "warmup_ratio": 0.5, "max_steps": 2, "num_generations": 2, "weight_decay": 0.1},
        **{"logging_steps": 1, "run_name": "a", "vllm_device": "auto", "hub_model_id": "a/b", "push_to_hub": True},
    }
    model = AutoModelForCausalLM.from_pretrained(EXAMPLE / "model")
    lines, log = notices(
        capsys, tmp_path, model, args=args, reward_funcs=lambda completions, **_: [len(one) for one in completions]
    )
    printed = "\n".join(lines)
    assert lines.pop().startswith("Calculated")
    assert len(lines) <= 8, printed
    for words in ("Ignored: push_to_hub", "max_lag=0 is on-policy", "a share of the rows is held out"):
        assert (words in printed, words in log) == (True, True), words
    for words in ("logging_steps", "hub_model_id", "vllm_device", "warm-up begins", "in other processes"):
        assert (words in printed, words in log) == (False, True), words
