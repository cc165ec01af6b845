"""The records of processes become one trace."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

from gvm_stream.common.processes import timeline
from gvm_stream.stream.report.trace import write_trace
from tests.support.traces import spans


def test_nothing_is_written_outside_a_recording(tmp_path: Path) -> None:
    with timeline.span("main", "train"):
        assert timeline.kernels_file() is None
    assert write_trace(tmp_path) is None
    assert list(tmp_path.iterdir()) == []


def test_spans_nest_on_their_track_and_processes_share_a_clock(tmp_path: Path) -> None:
    with timeline.recording(tmp_path, "left"), timeline.span("a", "outer", batch=3):
        timeline.begin("b", "beside")
        timeline.add("a", "inner", 0.0)
        timeline.end("b", tokens=7)
        timeline.end("b")
    with timeline.recording(tmp_path, "hosts/right.1"):
        timeline.switch("main", "later")
    write_trace(tmp_path)
    found = spans(tmp_path)
    (outer,), (inner,), (beside,) = (
        found["left", "a", "outer"],
        found["left", "a", "inner"],
        found["left", "b", "beside"],
    )
    (later,) = found["hosts-right.1", "main", "later"]
    assert 0 == outer["ts"] <= inner["ts"] <= inner["ts"] + inner["dur"] <= outer["dur"] <= later["ts"]
    assert (outer["args"], beside["args"]) == ({"batch": 3}, {"tokens": 7})


def test_a_killed_process_keeps_its_unfinished_spans(tmp_path: Path) -> None:
    with timeline.recording(tmp_path / "living", "learner"), timeline.span("main", "train"):
        shutil.copytree(tmp_path / "living", tmp_path / "killed")
    (file,) = (tmp_path / "killed" / timeline.FOLDER).iterdir()
    file.write_bytes(file.read_bytes() + b'[17,"ma')
    file.with_suffix(timeline.KERNELS).write_text('{"traceEvents": [')
    write_trace(tmp_path / "killed")
    assert spans(tmp_path / "killed")["learner", "main", "train"][0]["args"] == {"unfinished": True}


def test_a_gpus_kernels_get_a_track_of_the_learner_and_keep_their_arrows(tmp_path: Path) -> None:
    with timeline.recording(tmp_path, "learner"), timeline.span("main", "train"):
        file = timeline.kernels_file()
    assert file is not None
    began_us = json.loads(next(file.parent.iterdir()).read_text().splitlines()[0])[0]
    events: list[dict[str, Any]] = [
        {"ph": "s", "cat": "ac2g", "name": "ac2g", "id": 5, "pid": 99, "tid": 99, "ts": 1010.0},
        {"ph": "X", "cat": "kernel", "name": "gemm", "pid": 0, "tid": 7, "ts": 1020.5, "dur": 2, "args": {"grid": [1]}},
        {"ph": "f", "cat": "ac2g", "name": "ac2g", "id": 5, "pid": 0, "tid": 7, "ts": 1020.5, "bp": "e"},
        {"ph": "M", "name": "process_labels", "pid": 0, "tid": 0, "args": {"labels": "GPU 0"}},
    ]
    file.write_text(json.dumps({"baseTimeNanoseconds": 1000 * (began_us - 1000), "traceEvents": events}))
    path = write_trace(tmp_path)
    assert path is not None
    (kernel,) = spans(tmp_path)["learner", "torch GPU 0, 7", "gemm"]
    assert (kernel["ts"], kernel["dur"], kernel["args"]) == (20.5, 2, {"grid": [1]})
    first, last = (event for event in json.loads(path.read_text())["traceEvents"] if event["name"] == "ac2g")
    assert (first["id"], kernel["tid"]) == (last["id"], last["tid"])


def test_a_timeline_that_cannot_be_written_is_only_a_warning(tmp_path: Path, caplog) -> None:
    (tmp_path / "file").touch()
    with timeline.recording(tmp_path / "file", "learner"), timeline.span("main", "train"):
        assert "not in the timeline" in caplog.text
    with timeline.recording(tmp_path, "learner"), timeline.span("main", "train"):
        (tmp_path / "timeline.json").mkdir()
    assert write_trace(tmp_path) is None
    assert "cannot be written" in caplog.text
    assert list(tmp_path.glob(".*")) == []
