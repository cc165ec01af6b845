"""A finished run is resumed by its users: for more batches, for fewer, and without the allocator's state."""

import json
import shlex

import pytest

from tests.support.stream_processes import CONFIG, TIMEOUT_S, report, started, steady

pytestmark = [pytest.mark.stream, pytest.mark.timeout(3 * TIMEOUT_S)]


def test_a_finished_run_continues_says_that_it_is_done_and_is_followed_by_a_new_one(tmp_path):
    def gvm(*arguments, status=0):
        output = tmp_path / "out.txt"
        with started([*arguments], output) as process:
            assert process.wait(TIMEOUT_S) == status, output.read_text()
        return output.read_text()

    run, small = tmp_path / "run", {"run__steps": "1", "eval__prompts": "8", "allocation__prompts_per_step": "4"}
    gvm("run", str(CONFIG), "--plain", *steady(tmp_path, **small))
    said = gvm("run", "--resume", str(run), "--plain", "--run.steps=3", "--learner.lr=0.001")
    assert f"resuming the run in {run} after batch 1" in said
    assert "changed: run.steps = 3 instead of 1" in said
    assert "changed: learner.lr = 0.001 instead of " in said
    finished = report(tmp_path)
    assert (finished["outcome"], finished["steps"]) == ("finished", 3)
    assert [row["step"] for row in finished["history"]["evaluations"]] == [0, 1, 3]
    assert None not in (finished["heldout_before"], finished["heldout_after"])

    files = {path: path.read_bytes() for path in run.rglob("*") if path.is_file()}
    for steps in (2, 3):
        assert gvm("run", "--resume", str(run), f"--run.steps={steps}").startswith("already done: ")
    assert {path: path.read_bytes() for path in run.rglob("*") if path.is_file()} == files

    (run / "allocator" / "spool.sqlite").unlink()
    said = gvm("run", "--resume", str(run), "--run.steps=4", status=1)
    command = shlex.split(said.partition(" with: gvm-stream ")[2])
    assert gvm(*command, "--plain").count("held-out accuracy") == 1
    after = json.loads((tmp_path / "run-2" / "report.json").read_text())
    assert (after["outcome"], after["steps"]) == ("finished", 1)
    assert after["config"]["model"]["path"] == str(run / "checkpoints" / "step-000003")
