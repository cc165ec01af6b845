"""Which batches torch's profiler traces."""

from __future__ import annotations

from contextlib import closing, nullcontext
from pathlib import Path

import pytest
from torch.profiler import profile, record_function

from gvm_stream.common.processes import timeline
from gvm_stream.learner.kernel_trace import KernelTrace
from gvm_stream.stream.report.trace import write_trace
from tests.support.traces import spans


def traced(run: Path, first: int, steps: int) -> list[int]:
    with timeline.recording(run, "learner"), closing(KernelTrace(first, "cpu", nullcontext, wanted=True)) as trace:
        for step in range(first, steps):
            trace.before_batch(step, steps)
            with record_function(str(step)):
                pass
    write_trace(run)
    return sorted(int(name) for _, track, name in spans(run) if track.startswith("torch") and name.isdecimal())


@pytest.mark.parametrize(
    ("first", "steps", "expected"), [(0, 20, [6, 7, 8]), (50, 70, [56, 57, 58]), (0, 4, [1, 2, 3])]
)
def test_three_batches_are_traced_after_the_first_six_or_else_the_last(tmp_path, first, steps, expected) -> None:
    assert traced(tmp_path, first, steps) == expected


def test_training_goes_on_if_the_profiler_is_refused(tmp_path, monkeypatch, caplog) -> None:
    def refuse(self: profile) -> None:
        raise RuntimeError("another profiler runs")

    monkeypatch.setattr(profile, "start", refuse)
    assert traced(tmp_path, 0, 20) == []
    assert caplog.text.count("another profiler runs") == 1
