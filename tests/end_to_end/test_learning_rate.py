"""`train` measures its learning rate, and says so when a given one wrecks the model."""

import json

import pytest

import gvm_stream
from gvm_stream.commands.cli import main
from tests.support import ROOT, forks
from tests.support.stream_processes import free_address

pytestmark = pytest.mark.stream

TASK = ROOT / "examples" / "arithmetic"


@forks.quick_start()
def trained(folder, **keys):
    config = {"metrics.port": 0, "stream.address": free_address(), "eval.prompts": 64, "eval.temperature": 0}
    rows = [json.loads(line) for line in (TASK / "train_more.jsonl").read_text().splitlines()[:640]]
    keys |= {"prompts_per_step": 32, "mini_batches": 2, "resume": True}
    return gvm_stream.train(TASK / "model", rows, config=config, output_dir=folder, **keys)


def test_a_measured_rate_is_reported_and_survives_a_resume_until_one_is_given(tmp_path, capfd):
    trained(tmp_path / "run", steps=7)
    assert "measured learning rate" in capfd.readouterr().out
    result = trained(tmp_path / "run", steps=9)
    stats = [row["stats"] for row in result.report["history"]["steps"]]
    assert 1e-4 < max(one["lr"] for one in stats) < 2e-3
    assert stats[7]["lr"] > stats[6]["lr"]  # the longer schedule, and no new start from the safe value
    assert not result.harm
    assert "KL of an update" in (result.run_dir / "report.html").read_text()
    given = trained(tmp_path / "run", steps=10, lr=1e-5, schedule="constant").report["history"]["steps"][-1]
    assert given["stats"]["lr"] == 1e-5


def test_a_given_rate_that_wrecks_the_model_is_named_by_summary_result_status_and_export(tmp_path, capfd):
    """Either of the first two batches can have only groups that agree, and so make no update."""
    result = trained(tmp_path / "run", steps=5, lr=0.02, max_tokens=80)
    assert {row["stats"]["lr"] for row in result.report["history"]["steps"] if row["trained"]} == {0.02}
    assert result.accuracy_after < result.accuracy_before
    result.save_model()
    printed = capfd.readouterr()
    assert not main(["status", str(result.run_dir)])
    assert not main(["export", str(result.run_dir), str(tmp_path / "best"), "--best"])
    for text in (" ".join(one.split()) for one in (result.harm, *printed, *capfd.readouterr())):
        assert "The model got worse" in text
        assert "Likely cause: the learning rate is too high: with learner.lr = 0.02," in text
