"""A real run says where its time went."""

from __future__ import annotations

from pathlib import Path

import pytest

from gvm_stream.commands.cli import main
from tests.support.stream_processes import CONFIG, TIMEOUT_S, report, started, steady
from tests.support.traces import spans

pytestmark = [pytest.mark.stream, pytest.mark.timeout(2 * TIMEOUT_S)]


@pytest.mark.essential
def test_a_run_divides_its_time_and_has_a_timeline_once_it_is_resumed_with_the_key(tmp_path: Path) -> None:
    run, output = tmp_path / "run", tmp_path / "out.txt"
    with started(["run", str(CONFIG), "--plain", *steady(tmp_path, run__steps="1")], output) as supervisor:
        assert supervisor.wait(TIMEOUT_S) == 0
    first = report(tmp_path)
    assert list(run.glob("timeline*")) == []
    assert "evaluations" in output.read_text().partition("\ntime ")[2]
    assert "Where the time went" in (run / "report.html").read_text()

    resume = ["run", "--resume", str(run), "--plain", "--run.steps=3", "--metrics.timeline=true"]
    with started(resume, output) as supervisor:
        assert supervisor.wait(TIMEOUT_S) == 0
    last = report(tmp_path)
    assert sum(last["time"].values()) == pytest.approx(last["seconds"], abs=0.01)
    assert last["time"]["start"] > first["time"]["start"] > 0
    assert str(run / "timeline.json") in output.read_text()
    found = spans(run)
    assert found.keys() >= {
        *(("allocator", "run", part) for part in ("start", "sampling", "learner", "evaluations")),
        *(("learner", "main", name) for name in ("set up", "wait for a batch", "publish weights", "checkpoint")),
        *(("producer-0", "engine", name) for name in ("generate", "load weights", "self-test")),
        ("producer-0", "verifier", "verdicts"),
    }
    assert not any("unfinished" in span["args"] for some in found.values() for span in some if "args" in span)
    batches = found["learner", "main", "train"]
    assert [span["args"]["batch"] for span in batches] == [2, 3]
    backward = [span for (_, _, name), some in found.items() if name.startswith("autograd::") for span in some]
    assert any(batch["ts"] < span["ts"] < batch["ts"] + batch["dur"] for batch in batches for span in backward)

    (run / "timeline.json").unlink()
    assert main(["report", str(run)]) == 0
    assert spans(run) == found
