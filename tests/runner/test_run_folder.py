"""Runs that start together get a directory each."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from threading import Barrier

import pytest

from gvm_stream.errors import StreamError
from gvm_stream.runner.run_folder import LOCK, new_folder, resumed_folder


def test_runs_that_have_written_nothing_yet_get_different_folders(tmp_path):
    together = Barrier(8, timeout=60)

    def start(_):
        together.wait()
        with new_folder(tmp_path / "runs" / "a") as folder:
            together.wait()
            return folder.name

    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(start, range(8))) == ["a", *(f"a-{number}" for number in range(2, 9))]


def test_a_folder_stays_only_if_the_run_has_written_to_it(tmp_path):
    with new_folder(tmp_path / "runs" / "a"):
        pass
    assert list(tmp_path.iterdir()) == []
    with new_folder(tmp_path / "a") as folder:
        (folder / "config.json").touch()
    assert [path.name for path in folder.iterdir()] == ["config.json"]
    with new_folder(tmp_path / "a") as second:
        assert second.name == "a-2"


def test_the_lock_of_a_killed_run_holds_nothing(tmp_path):
    (tmp_path / LOCK).touch()
    with new_folder(tmp_path) as folder:
        assert folder == tmp_path


def test_a_run_in_progress_is_not_resumed(tmp_path):
    with new_folder(tmp_path), ExitStack() as stack, pytest.raises(StreamError, match="is in progress"):
        stack.enter_context(resumed_folder(tmp_path))
    with resumed_folder(tmp_path):
        pass
