"""What `gvm-stream run` shows while it goes, and at its end."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import pytest
from rich.console import Console

from gvm_stream.broker.history.record import Record
from gvm_stream.data.store import LeftOut
from gvm_stream.display import terminal
from gvm_stream.display.allocator_log import AllocatorLog
from gvm_stream.display.progress import MAX_ROWS, Progress, picture
from gvm_stream.display.top_view import TopView
from gvm_stream.wire.messages import Wait
from tests.support.report_samples import CONFIG, TOKENS, report, step_row
from tests.support.status_samples import STATS, new_run, peer, status


@pytest.fixture(autouse=True)
def _wide(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "120")


def plain() -> Progress:
    return Progress(CONFIG, Path("runs/a"), plain=True)


def test_plain_progress_is_a_line_now_and_then(capsys: pytest.CaptureFixture[str]) -> None:
    with plain() as progress:
        for seconds in (250, 251):
            progress.show(status(seconds=seconds))
        progress.note("producer-0 ended")
    first, line, note = capsys.readouterr().out.splitlines()
    assert first.startswith("run directory runs/a  policy neyman")
    assert line.split("  ")[-5:] == ["version 34", "8,704 rollouts", "reward 0.412", "lag 0.83", "held-out 0.465"]
    assert note == "producer-0 ended"


def test_a_repeated_waiting_line_is_printed_once(capsys, caplog, monkeypatch) -> None:
    monkeypatch.setattr("gvm_stream.display.progress.PLAIN_INTERVAL_S", 0)
    caplog.set_level("INFO")
    for display in (plain(), AllocatorLog()):
        for seconds, what in ((0, "a learner"), (5, "a learner"), (70, "a learner"), (75, "weights"), (80, "weights")):
            display.show(status(seconds=seconds, pace_s=1.0, waits=(Wait(who="run", what=what, seconds=seconds),)))
    for text in (capsys.readouterr().out, caplog.text):
        assert (text.count("waits for a learner"), text.count("waits for weights")) == (1, 1)


MEASURED = msgspec.structs.replace(STATS, response_tokens=61.2, cut_share=0.125, unsolved_groups=9)


def test_lengths_are_in_the_line_and_a_likely_fault_is_reported_once(capsys: pytest.CaptureFixture[str]) -> None:
    with plain() as progress:
        for seconds in (250, 251):
            progress.show(status(seconds=seconds, last_step=MEASURED, diagnosis="all is cut off"))
    _, fault, line = capsys.readouterr().out.splitlines()
    assert fault == "likely wrong: all is cut off"
    assert line.split("  ")[-3:] == ["61 tokens, 12% truncated", "9 of 32 unsolved", "held-out 0.465"]


def test_a_run_in_which_nothing_has_happened_has_a_line(capsys: pytest.CaptureFixture[str]) -> None:
    plain().show(new_run())
    assert "waiting for the learner  batch 0/120  0 rollouts\n" in capsys.readouterr().out


@pytest.mark.parametrize(
    "sample", [new_run(), status(), status(peers=tuple(peer("producer", f"p{i}") for i in range(99)))]
)
def test_the_live_view_fits_a_small_terminal(sample: Any) -> None:
    view = TopView("tcp://h:1")
    view.saw(sample, 0.0)
    console = Console(width=80, highlight=False, color_system=None)
    with console.capture() as capture:
        console.print(picture(view, sample, 80))
    lines = capture.get().splitlines()
    assert max(map(len, lines)) <= 80
    assert len(lines) <= 14 + 2 * MAX_ROWS
    assert f"batch {sample.step} of 120" in lines[1]


def test_the_summary_says_what_came_of_it_and_where_it_is(capsys: pytest.CaptureFixture[str]) -> None:
    plain().summary(report(), Path("runs/a"))
    text = capsys.readouterr().out
    for words in (
        "0.333 before, 0.453 after", "30 batches, 30 policy updates", "246,000 generated: trained 80,000",
        "held-out pass@4    0.533 before, 0.653 after", "0.4 nats per token at first, 0.4 at last",
        "3 min 40 s, 1,118 tokens/s", "mean 0.83, most 1 batches", "runs/a/report.html",
    ):  # fmt: skip
        assert words in text


def test_the_summary_has_lengths_and_what_is_likely_wrong(capsys: pytest.CaptureFixture[str]) -> None:
    steps = [step_row(step, response_tokens=40.0 + step, cut_share=0.95, unsolved_groups=3) for step in range(5)]
    record = Record(steps=steps)
    record.diagnose(80)
    plain().summary(report(record), Path("runs/a"))
    text = " ".join(capsys.readouterr().out.split())
    assert "40 tokens, 95% truncated at first; 44 tokens, 95% truncated at last" in text
    assert "raise sampling.max_tokens = 80" in text


def test_the_summary_of_a_run_that_trained_nothing_is_whole(capsys: pytest.CaptureFixture[str]) -> None:
    tokens = {**dict.fromkeys(TOKENS, 0), "generated": 0}
    plain().summary(report(Record(), tokens=tokens, rollouts={}, seconds=0.0), Path("runs/a"))
    text = capsys.readouterr().out
    assert "not measured before, not measured after" in text
    assert "nothing trained" in text
    assert "entropy            not measured" in text


def test_a_folder_and_a_note_are_shown_as_they_are_written(capsys: pytest.CaptureFixture[str]) -> None:
    progress = Progress(CONFIG, Path("runs/[red]\n"), plain=True)
    progress.note("\x1b[2J[b]a[/b]")
    first, second = capsys.readouterr().out.splitlines()
    assert first.startswith(r"run directory runs/[red]\n  policy")
    assert second == r"\u001b[2J[b]a[/b]"


def test_the_summary_warns_of_a_collapse_of_entropy(capsys: pytest.CaptureFixture[str]) -> None:
    steps = [step_row(step, entropy=0.5 * 0.5**step) for step in range(12)]
    plain().summary(report(Record(steps=steps)), Path("runs/a"))
    assert "collapsed" in capsys.readouterr().out


def test_rows_that_are_left_out_are_reported_once_at_the_start_and_in_the_summary(
    capsys: pytest.CaptureFixture[str],
) -> None:
    text = "300 train rows left out, too_long: rows 1, 2, ... ([red]\x1b)"
    with plain() as progress:
        for seconds in (250, 251):
            progress.show(status(seconds=seconds, left_out=(text,), selects_prompts=True))
        entry = LeftOut(reason="too_long", split="train", rows=300, text=text)
        progress.summary(report(left_out=[entry]), Path("runs/a"))
    out = capsys.readouterr().out
    assert out.count(r"300 train rows left out, too_long: rows 1, 2, ... ([red]\u001b)") == 2
    assert out.count("training reward can stay flat") == 1


def test_while_nothing_is_generated_the_line_says_what_the_run_waits_for() -> None:
    view, waits = TopView("tcp://h:1"), (Wait(who="run", what="the learner to train on batch 34", seconds=60),)
    for seconds in (250, 251):
        view.saw(status(seconds=seconds), 0.0)
    line = terminal.line(status(waits=waits), view.rates)
    assert "waits for the learner to train on batch 34" in line
    assert "tokens/s" not in line
