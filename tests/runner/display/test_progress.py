"""What `gvm-stream run` shows while it goes, and at its end."""

from __future__ import annotations

import logging
import re
from pathlib import Path
from typing import Any

import msgspec
import pytest
from rich.console import Console

from gvm_stream.broker.history.problems import diagnose
from gvm_stream.broker.history.record import Record
from gvm_stream.broker.wait_clock import WaitClock, Waiting
from gvm_stream.commands.cli import main
from gvm_stream.common.processes.logs import ProcessLog
from gvm_stream.runner.display import terminal
from gvm_stream.runner.display.allocator_log import AllocatorLog
from gvm_stream.runner.display.progress import MAX_ROWS, Progress, picture
from gvm_stream.runner.display.top_view import TopView
from gvm_stream.stream.protocol.messages import Wait
from gvm_stream.tasks.data.prompt_store import LeftOut
from tests.support.report_samples import CONFIG, TOKENS, eval_row, report, step_row
from tests.support.status_samples import STATS, new_run, peer, status


@pytest.fixture(autouse=True)
def _wide(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "120")


def plain() -> Progress:
    return Progress(CONFIG, Path("runs/a"), plain=True)


def test_plain_progress_is_a_line_now_and_then(capsys: pytest.CaptureFixture[str]) -> None:
    with plain() as progress:
        for seconds in (250, 251):
            progress.show(status(seconds=seconds, pace_s=250 / 34))
        progress.note("producer-0 ended")
    first, measured, line, note = capsys.readouterr().out.splitlines()
    assert first.startswith("run directory runs/a  allocation neyman")
    assert measured.startswith("Measured: a batch takes")
    assert line == " 4:10  batch 34/120  10:32 left  reward 0.412  held-out 0.465 at batch 30"
    assert note == "producer-0 ended"


def test_an_outage_of_the_reward_and_its_end_are_told_whatever_their_words(capsys) -> None:
    clock = WaitClock()
    outage = Waiting("run", "a judge", why="reward", reason="reward")
    other = Waiting("run", "the reward model's disk", why="disk", reason="disk")
    with plain() as progress:
        for waits in ([other], [outage], [outage], [other]):
            progress.show(status(waits=clock.since(waits, now=0)))
    told = [line for line in capsys.readouterr().out.splitlines() if line.startswith(("paused", "the reward"))]
    assert [line.rpartition(" s for ")[2] for line in told] == ["a judge", "the reward works again"]


def test_a_repeated_waiting_line_is_printed_once(capsys, caplog, monkeypatch) -> None:
    monkeypatch.setattr("gvm_stream.runner.display.progress.PLAIN_INTERVAL_S", 0)
    caplog.set_level("INFO")
    for display in (plain(), AllocatorLog()):
        for seconds, what in ((0, "a learner"), (5, "a learner"), (70, "a learner"), (75, "weights"), (80, "weights")):
            display.show(status(seconds=seconds, pace_s=1.0, waits=(Wait(who="run", what=what, seconds=seconds),)))
    for text in (capsys.readouterr().out, caplog.text):
        assert (text.count("waits for a learner"), text.count("waits for weights")) == (1, 1)


MEASURED = msgspec.structs.replace(STATS, response_tokens=61.2, cut_share=0.125, unsolved_groups=9)


def test_frequent_truncation_is_in_the_line_and_a_likely_fault_is_reported_once(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with plain() as progress:
        for seconds in (250, 251):
            progress.show(status(seconds=seconds, last_step=MEASURED, diagnosis="all is cut off"))
    _, fault, line = capsys.readouterr().out.splitlines()
    assert fault == "likely wrong: all is cut off"
    assert line.split("  ")[-3:] == ["12% truncated", "reward 0.412", "held-out 0.465 at batch 30"]


def test_a_run_in_which_nothing_has_happened_has_a_line(capsys: pytest.CaptureFixture[str]) -> None:
    plain().show(new_run())
    assert "batch 0/120  waiting for the learner\n" in capsys.readouterr().out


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


def test_run_and_the_separate_allocator_end_with_the_same_short_summary(capsys, caplog, tmp_path) -> None:
    folder = tmp_path / ("a long name " * 12).strip()
    (folder / "checkpoints/step-000030").mkdir(parents=True)
    (folder / "report.json").write_bytes(msgspec.json.encode(report()))
    (folder / "report.html").touch()
    plain().summary(report(), folder)
    text = capsys.readouterr().out
    text = text[text.index("\n\n") + 1 :]
    *lines, model, page = text.strip().splitlines()
    assert lines[0].startswith("The model improved")
    assert len(lines) <= 8
    assert max(map(len, lines)) <= 120
    assert "held-out pass@4    0.533 before, 0.653 after" in lines
    assert model.split(maxsplit=1) == ["model", f"{folder}/checkpoints/step-000030"]
    assert page.split(maxsplit=1) == ["report", f"{folder}/report.html"]
    AllocatorLog().ended(folder)
    assert capsys.readouterr().out == text
    assert "0.83 batches on average, and at most 1" in (folder / "report.html").read_text()
    caplog.set_level("INFO")
    AllocatorLog("json").ended(folder)
    assert (capsys.readouterr().out, caplog.messages) == ("", [text.strip()])


@pytest.mark.parametrize(("step", "shown"), [(10, ["0.700"]), (20, []), (30, []), (40, [])])
def test_the_summary_gives_the_score_of_the_best_model_that_is_kept_if_it_is_clearly_better(
    capsys, tmp_path, step, shown
) -> None:
    (best := tmp_path / "checkpoints" / "best").mkdir(parents=True)
    (best / "state.json").write_text(f'{{"step": {step}}}')
    rows = [eval_row(10 * n, score) for n, score in enumerate((0.5, 0.7, 0.52, 0.45, 0.4))]
    plain().summary(report(Record(steps=[step_row(n) for n in range(40)], evaluations=rows)), tmp_path)
    assert re.findall(r"^best model .* \(([\d.]+), where", capsys.readouterr().out, re.MULTILINE) == shown


def test_an_interrupted_run_names_the_batch_of_its_score_and_how_to_continue(capsys) -> None:
    plain().summary(report() | {"outcome": "interrupted", "reason": "SIGINT", "steps": 37}, Path("a"), "--resume a")
    text = " ".join(capsys.readouterr().out.split())
    assert "0.333 before, 0.453 at batch 30" in text
    assert "ended interrupted: SIGINT" in text
    assert text.endswith("continue with --resume a")


@pytest.mark.parametrize("what", ["weights", "a very long cause " * 20])
def test_a_line_of_the_allocator_fits_120_columns_with_its_prefix(what, capsys, monkeypatch, caplog) -> None:
    caplog.set_level("INFO")
    handler, display = ProcessLog("allocator", "allocator", "human"), AllocatorLog()
    handler.version = 12345
    monkeypatch.setattr(logging.getLogger(AllocatorLog.__module__), "handlers", [handler])
    for step in (12345, 12346):
        waits = (Wait(who="run", what=what, seconds=1),)
        display.show(status(step=step, steps=10**5, seconds=99.0 * step, last_step=MEASURED, waits=waits))
    lines = capsys.readouterr().err.splitlines()
    assert [len(line) <= 120 and "held-out 0.465 at batch 30" in line for line in lines] == [True, True]
    assert "waits for" in lines[-1]


def test_summary_and_status_say_what_is_likely_wrong(capsys, tmp_path) -> None:
    steps = [step_row(step, response_tokens=40.0 + step, cut_share=0.95, unsolved_groups=3) for step in range(5)]
    record = Record(steps=steps)
    diagnose(record, 80)
    plain().summary(report(record), Path("runs/a"))
    (tmp_path / "report.json").write_bytes(msgspec.json.encode(report(record)))
    assert main(["status", str(tmp_path)]) == 0
    assert " ".join(capsys.readouterr().out.split()).count("raise sampling.max_tokens = 80") == 2


def test_the_summary_of_a_run_that_trained_nothing_is_whole(capsys: pytest.CaptureFixture[str]) -> None:
    tokens = {**dict.fromkeys(TOKENS, 0), "generated": 0}
    plain().summary(report(Record(), tokens=tokens, rollouts={}, seconds=0.0), Path("runs/a"))
    text = capsys.readouterr().out
    assert "Whether the model improved is not known:" in text
    assert "0 batches and 0 generated tokens" in text


def test_a_folder_and_a_note_are_shown_as_they_are_written(capsys: pytest.CaptureFixture[str]) -> None:
    progress = Progress(CONFIG, Path("runs/[red]\n"), plain=True)
    progress.note("\x1b[2J[b]a[/b]")
    first, second = capsys.readouterr().out.splitlines()
    assert first.startswith(r"run directory runs/[red]\n  allocation")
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
