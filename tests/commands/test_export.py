"""`gvm-stream export` of a run with an adapter."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM

from gvm_stream.cli import main
from gvm_stream.config.file import written
from tests.support.matrix.rows import Row
from tests.support.matrix.short_life import short_config, train

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")

TOKENS = torch.arange(5, 25)[None]


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    config = short_config(Row("Qwen2", weights="lora"), tmp_path_factory.mktemp("export"), "learner.lr=1e-2")
    train(config)
    folder = Path(config.run.dir)
    (folder / "config.json").write_bytes(written(config))
    return folder, config.model.path


@torch.no_grad()
def test_the_merged_model_has_the_original_type_and_computes_what_the_adapter_does(run, tmp_path):
    folder, base = run
    for out, flags in (("merged", []), ("exact", ["--dtype=float32"]), ("adapter", ["--adapter"])):
        assert main(["export", str(folder), str(tmp_path / out), *flags]) == 0
    assert AutoModelForCausalLM.from_pretrained(tmp_path / "merged", dtype="auto").dtype == torch.bfloat16
    start = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
    before = start(TOKENS).logits
    adapted = PeftModel.from_pretrained(start, tmp_path / "adapter")(TOKENS).logits
    assert (adapted - before).abs().max() > 1e-2
    torch.testing.assert_close(
        AutoModelForCausalLM.from_pretrained(tmp_path / "exact")(TOKENS).logits, adapted, atol=1e-4, rtol=0
    )
    assert not list(tmp_path.rglob("trainer")) + list(tmp_path.glob(".*"))


def test_nothing_is_overwritten_and_a_missing_model_is_named(run, tmp_path, capsys):
    (tmp_path / "notes.txt").write_text("mine")
    assert main(["export", str(run[0]), str(tmp_path)]) == 2
    assert main(["export", str(run[0]), str(tmp_path / "best"), "--best"]) == 2
    first, second = capsys.readouterr().err.splitlines()
    assert "exists and is not overwritten" in first
    assert second.endswith("has no evaluated model yet")
    assert [path.name for path in tmp_path.iterdir()] == ["notes.txt"]
