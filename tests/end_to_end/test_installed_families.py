"""From the wheel, a model family of each kind of layer is trained, resumed, evaluated and exported."""

from __future__ import annotations

import json
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch
import transformers

import gvm_stream
from gvm_stream.stream.weights.canary import canary_logprobs, canary_tokens
from tests.support import ROOT
from tests.support.families import FAMILIES, VOCABULARY, save_family
from tests.support.matrix.rows import END_TOKENS
from tests.support.stream_processes import assert_account_sums, free_address
from tests.support.user_process import python

pytestmark = [pytest.mark.installed, pytest.mark.timeout(900)]

SCRIPT = """
import json, sys
import gvm_stream
from gvm_stream.commands.cli import main

def parity(response):
    return sum(response.encode()) % 2

rows = [{"prompt": f"{a}+{b}=", "answer": str(a + b)} for a in range(9) for b in range(9)]
keys = json.loads(sys.argv[1])
for steps in (2, 4):
    result = gvm_stream.train("model", rows, parity, output_dir="run", resume=True, config=keys, steps=steps)
    assert result.report["steps"] == steps
assert main(["eval", "run"]) == 0
assert main(["export", "run", "out", "--dtype=float32"]) == 0
"""
LORA, BFLOAT16 = {"learner.lora_rank": 4}, {"model.dtype": "bfloat16", "learner.gradient_checkpointing": True}
KINDS = {
    "Llama": {"learner.kl_coefficient": 0.01, **LORA, **BFLOAT16},  # full attention
    "Gemma-3": {"learner.ranks": 2, **BFLOAT16},  # sliding window, vision tower
    "gpt-oss": {},  # attention sinks, experts
    "Qwen3-Next": LORA,  # linear attention, experts
    "LFM2": {},  # convolutions
}


def test_the_package_is_the_wheel_and_there_is_no_vllm():
    assert "site-packages" in Path(gvm_stream.__file__).parts
    assert find_spec("vllm") is None


@pytest.mark.parametrize("family", KINDS)
def test_a_family_is_trained_resumed_evaluated_and_exported(family, tmp_path):
    start = save_family(family, tmp_path / "model")
    (start / "generation_config.json").write_text(json.dumps({"eos_token_id": END_TOKENS}))
    keys = {"allocation.prompts_per_step": 4, "allocation.rollouts_per_prompt": 4, "allocation.max_lag": 0}
    keys |= {"run.recipe": "grpo", "sampling.max_tokens": 40, "eval.prompts": 4, "learner.lr": 1e-3}
    keys |= {"stream.address": free_address(), "metrics.port": 0, **KINDS[family]}
    (tmp_path / "script.py").write_text(SCRIPT)
    assert "4 scored samples" in python(tmp_path, "script.py", json.dumps(keys), fork=True)

    report = json.loads((tmp_path / "run" / "report.json").read_text())
    assert_account_sums(report)
    assert (report["outcome"], report["faults"]["producers_lost"]) == ("finished", 0)
    assert report["rollouts_by_fate"]["trained"]
    agreement = 0.08 if "model.dtype" in KINDS[family] else 1e-4
    assert max(batch["stats"]["mismatch"] for batch in report["history"]["steps"]) < agreement
    kind = getattr(transformers, FAMILIES[family].architecture)
    before, after = (
        canary_logprobs(kind.from_pretrained(folder, dtype=torch.float32), canary_tokens(VOCABULARY))
        for folder in (start, tmp_path / "out")
    )
    assert 1e-4 < (after - before).abs().mean() < 2


def test_the_example_is_examined_trained_and_reported(tmp_path):
    given = [f"--stream.address={free_address()}", "--metrics.port=0", "--run.steps=3", "--eval.prompts=20"]
    assert "ok    trial" in python(tmp_path, "-m", "gvm_stream", "doctor", ROOT / "examples/arithmetic.toml", *given)
    python(tmp_path, "-m", "gvm_stream", "run", "--example=arithmetic", *given)
    assert json.loads((tmp_path / "runs" / "arithmetic" / "report.json").read_text())["rollouts_by_fate"]["trained"]
    assert "<svg" in (tmp_path / "runs" / "arithmetic" / "report.html").read_text()


def test_the_example_with_images_is_trained(tmp_path):
    given = [f"--stream.address={free_address()}", "--metrics.port=0", "--run.steps=2", "--eval.prompts=20"]
    python(tmp_path, "-m", "gvm_stream", "run", "--example=images", *given, fork=True)
    assert json.loads((tmp_path / "runs" / "images" / "report.json").read_text())["rollouts_by_fate"]["trained"]


def test_the_verifier_of_mathematics_and_the_readers_of_tables_work(tmp_path):
    script = """
import csv, datasets, openpyxl
from gvm_stream.commands.cli import main

rows = [("question", "answer"), *((f"{a}/{b}=", rf"\\\\frac{{{a}}}{{{b}}}") for a in range(1, 9) for b in range(1, 9))]
book = openpyxl.Workbook()
for row in rows:
    book.active.append(row)
book.save("rows.xlsx")
datasets.Dataset.from_list([dict(zip(rows[0], row)) for row in rows[1:]]).to_parquet("rows.parquet")
for name in ("rows.xlsx", "rows.parquet"):
    assert main(["init", "--model", MODEL, "--data", name, "--out", f"{name}.toml", "--verifier.kind=math"]) == 0
    assert main(["verify", "check", "--config", f"{name}.toml"]) == 0
"""
    printed = python(tmp_path, "-c", f"MODEL = {str(ROOT / 'examples/arithmetic/model')!r}{script}", fork=True)
    assert printed.count("is written") == 2


def test_a_deprecated_call_of_ours_is_an_error(tmp_path):
    (tmp_path / "library.py").write_text(
        "import logging, warnings\n"
        "def warns(): warnings.warn('old', FutureWarning)\n"
        "def logs(): logging.getLogger('library').warning('it is deprecated')\n"
    )
    call = "import library; exec('library.{}()', {{'__name__': '{}', 'library': library}})"
    python(tmp_path, "-c", call.format("warns", "another_package"))
    for function, message in (("warns", "old"), ("logs", "it is deprecated")):
        with pytest.raises(AssertionError, match=message):
            python(tmp_path, "-c", call.format(function, "gvm_stream.something"))
