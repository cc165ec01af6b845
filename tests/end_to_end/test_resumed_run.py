"""A finished run is resumed by its users: for more batches, for fewer, and without the allocator's state."""

import json
import re
import shlex

import pytest

from gvm_stream.runner.own_models import origin_of
from tests.support.effort import few
from tests.support.gate import Gate
from tests.support.stream_processes import CONFIG, TIMEOUT_S, assert_account_sums, kill_all, report, started, steady

pytestmark = [pytest.mark.stream, pytest.mark.timeout(3 * TIMEOUT_S)]


@pytest.fixture
def gvm(tmp_path):
    def command(*arguments, status=0):
        output = tmp_path / "out.txt"
        with started([*arguments], output) as process:
            assert process.wait(TIMEOUT_S) == status, output.read_text()
        return output.read_text()

    return command


@pytest.mark.parametrize("every", few(["0", "1", "2"], ["1"]))
def test_a_killed_run_has_a_page_and_can_end_where_it_stands(tmp_path, gvm, every):
    run, given = tmp_path / "run", steady(tmp_path, run__steps="1000", eval__every_steps=every)
    with Gate(tmp_path) as gate, started(["run", str(CONFIG), *given], tmp_path / "killed.txt") as supervisor:
        gate.hold(3)
        kill_all(supervisor.pid)
    steps = int(re.search(r"its state after batch (\d+)", gvm("report", str(run)))[1])
    assert "it was killed" in (run / "report.html").read_text()
    gvm("run", "--resume", str(run), f"--run.steps={steps}")
    ended = report(tmp_path)
    assert (ended["outcome"], ended["steps"]) == ("finished", steps)
    assert ended["history"]["evaluations"][-1]["step"] == steps
    assert ended["heldout_after"] is not None
    assert (run / "checkpoints" / f"step-{steps:06d}").is_dir()
    assert_account_sums(ended)


def test_the_report_from_before_a_resume_is_not_taken_for_the_result(tmp_path, gvm):
    run = tmp_path / "run"
    gvm("run", str(CONFIG), *steady(tmp_path, run__steps="1"))
    assert "was resumed" not in gvm("compare", str(run))
    resume = ["run", "--resume", str(run), "--run.steps=1000"]
    with Gate(tmp_path) as gate, started(resume, tmp_path / "killed.txt") as supervisor:
        gate.hold(6)
        assert "has not ended" in gvm("report", str(run))
        kill_all(supervisor.pid)
    assert "has not ended" in gvm("report", str(run))
    assert "was killed, continue it" in gvm("status", str(run), status=1)
    assert "batches after 1 are left out" in " ".join(gvm("compare", str(run)).split())


@pytest.mark.essential
def test_a_finished_run_continues_says_that_it_is_done_and_is_followed_by_a_new_one(tmp_path, gvm):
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
    assert gvm(*command, "--plain").count("\nheld-out accuracy  ") == 1
    after = json.loads((tmp_path / "run-2" / "report.json").read_text())
    assert (after["outcome"], after["steps"]) == ("finished", 1)
    assert origin_of(after["config"]["model"]["path"]).path == str(run / "checkpoints" / "step-000003")
