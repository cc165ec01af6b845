"""Reading that takes long is visible, also from the process that prepares a run."""

import logging

import trio

from gvm_stream.config import DataSection
from gvm_stream.tasks.data import progress
from gvm_stream.tasks.data.progress import follow_progress, relay_progress
from gvm_stream.tasks.data.sources import read_rows


def test_only_slow_reading_is_reported(tmp_path, monkeypatch, capsys):
    (tmp_path / "rows.csv").write_text("prompt,answer\n" + "a,1\n" * 1001)
    monkeypatch.setattr(progress, "PROGRESS_S", 1e9)
    for quiet_s, expected in ((1e9, []), (0, ["200 rows so far", "all 1,001 rows"])):
        monkeypatch.setattr(progress, "QUIET_S", quiet_s)
        assert len(list(read_rows(DataSection(train=str(tmp_path / "rows.csv")), "train"))) == 1001
        assert capsys.readouterr().err.splitlines() == [f"reading data.train: {line}" for line in expected]


async def test_progress_reaches_the_log_and_the_supervisor_and_is_no_error(tmp_path, caplog, nursery, autojump_clock):
    (tmp_path / "logs").mkdir()
    relay_progress(["reading before a resume\n"], tmp_path)
    shown = []
    nursery.start_soon(follow_progress, tmp_path, shown.append)
    await trio.sleep(1)
    with caplog.at_level(logging.INFO):
        caplog.clear()
        assert relay_progress(["a bad row\n", "reading data.train: all 5 rows\n"], tmp_path) == "a bad row\n"
    await trio.sleep(5)
    assert shown == caplog.messages == ["reading data.train: all 5 rows"]
