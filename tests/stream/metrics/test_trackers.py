"""Each with the tracker's own reader, in a process of its own: they keep threads and global state."""

from __future__ import annotations

import html
import json
import os
import pty
import socket
import sqlite3
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from importlib import import_module
from pathlib import Path
from typing import get_args

import pytest

from gvm_stream.errors import ConfigError
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.metrics.trackers import Tracked, TrackerName, open_trackers
from tests.support import ROOT
from tests.support.made_up_secret import ROTATED, SECRET, files_with_secret

WRITE = """
import json, sys
from pathlib import Path
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.metrics.trackers import Tracked, open_trackers

metrics = Metrics("learner")
metrics.count("gvm_learner_batches", label="trained")
with open_trackers([sys.argv[1]], Tracked(Path(sys.argv[2]), "learner", {"learner": {"lr": 3e-4}})) as log:
    for step, loss in ((1, 0.5), (2, 0.25)):
        metrics.set("gvm_loss", loss)
        log(step, metrics.scalars())
"""


def read_tensorboard(folder: Path) -> list[tuple[int, float]]:
    loader = import_module("tensorboard.backend.event_processing.event_accumulator").EventAccumulator
    events = loader(str(folder / "tensorboard" / "learner"))
    events.Reload()
    assert "gvm_learner_batches_total/trained" in events.Tags()["tensors"]
    return [(event.step, event.tensor_proto.float_val[0]) for event in events.Tensors("gvm_loss")]


def read_wandb(folder: Path) -> list[tuple[int, float]]:
    (path,) = folder.glob("wandb/offline-run-*/run-*.wandb")
    rows = []
    for data in wandb_records(path.read_bytes()):
        record = import_module("wandb.proto.wandb_internal_pb2").Record()
        record.ParseFromString(data)
        if record.WhichOneof("record_type") == "history":
            items = {item.key or item.nested_key[0]: json.loads(item.value_json) for item in record.history.item}
            assert items["gvm_learner_batches_total/trained"] == 1
            rows.append((items["_step"], items["gvm_loss"]))
    return rows


def wandb_records(data: bytes, at: int = 7, block: int = 32768) -> Iterator[bytes]:
    """LevelDB's log format behind seven bytes of its own: checksum, length, kind (1 whole, 2 to 4 its parts)."""
    record = b""
    while at + 7 <= len(data):
        if block - at % block < 7:
            at += block - at % block
            continue
        length, kind = struct.unpack_from("<HB", data, at + 4)
        record += data[at + 7 : at + 7 + length]
        at += 7 + length
        if kind in (1, 4):
            yield record
            record = b""


def read_trackio(folder: Path) -> list[tuple[int, float]]:
    with closing(sqlite3.connect(folder / "trackio" / "gvm-stream.db")) as database:
        rows = database.execute("SELECT step, metrics FROM metrics ORDER BY step").fetchall()
    values = [(step, json.loads(metrics)) for step, metrics in rows]
    assert all(value["gvm_learner_batches_total/trained"] == 1 for _, value in values)
    return [(step, value["gvm_loss"]) for step, value in values]


READ = {"tensorboard": read_tensorboard, "wandb": read_wandb, "trackio": read_trackio}


@pytest.fixture(autouse=True)
def _offline(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """W&B has no login and no settings of the user, and its server is a port of this test that refuses."""
    for name in [name for name in os.environ if name.startswith(("WANDB_", "XDG_")) or name == "NETRC"]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path_factory.mktemp("home")))
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        monkeypatch.setenv("WANDB_BASE_URL", f"http://127.0.0.1:{server.getsockname()[1]}")
        yield


@pytest.mark.essential
@pytest.mark.parametrize("name", get_args(TrackerName))
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::UserWarning")
def test_metrics_are_there_under_their_names_afterwards(
    name: TrackerName, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip(name, reason=f"needs the extra {name}")
    monkeypatch.setenv("TRACKIO_DIR", str(tmp_path / "trackio"))
    subprocess.run([sys.executable, "-c", WRITE, name, str(tmp_path)], check=True, timeout=180)
    assert READ[name](tmp_path) == [(1, 0.5), (2, 0.25)]


@pytest.mark.parametrize("name", get_args(TrackerName))
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::UserWarning")
def test_tables_hold_text_as_text(name: TrackerName, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip(name, reason=f"needs the extra {name}")
    monkeypatch.setenv("TRACKIO_DIR", str(tmp_path / "trackio"))
    text = "=1+1\n```\n<b>a</b> ![b](c) \x1b"
    rows = [{"completion": text, "reward": -1.5}, {"completion": "", "reward": None}]
    script = f"{WRITE}    log(2, {{'completions': {rows!r}}})"
    subprocess.run([sys.executable, "-c", script, name, str(tmp_path)], check=True, timeout=180)
    text = text.replace("\x1b", r"\u001b")
    if name == "tensorboard":
        loader = import_module("tensorboard.backend.event_processing.event_accumulator").EventAccumulator
        (event,) = loader(str(tmp_path / "tensorboard" / "learner")).Reload().Tensors("completions")
        page = import_module("tensorboard.plugin_util").markdown_to_safe_html(event.tensor_proto.string_val[2])
        assert page == f"<pre><code>{html.escape(text)}\n</code></pre>"
    elif name == "wandb":
        (path,) = tmp_path.glob("wandb/offline-run-*/files/media/table/*.json")
        assert json.loads(path.read_text())["data"] == [[f"'{text}", -1.5], ["", None]]
    else:
        with closing(sqlite3.connect(tmp_path / "trackio" / "gvm-stream.db")) as database:
            (last,) = database.execute("SELECT metrics FROM metrics ORDER BY id DESC").fetchone()
        assert json.loads(last)["completions"]["_value"][0] == {"completion": f"'{text}", "reward": -1.5}


def test_wandb_records_no_secret_of_the_command_line_or_of_a_stored_url(tmp_path: Path) -> None:
    pytest.importorskip("wandb")
    script = WRITE.replace('"learner": {"lr": 3e-4}', f'"verifier": {{"http": {{"url": "http://host?key={ROTATED}"}}}}')
    (tmp_path / "write.py").write_text(script)
    (run := tmp_path / "run").mkdir()
    command = [sys.executable, "write.py", "wandb", str(run), f"--verifier.function_kwargs.key={SECRET}"]
    variables = {**os.environ, "WANDB_MODE": "offline", "MY_KEY": SECRET, "PYTHONPATH": str(ROOT)}
    subprocess.run(command, cwd=tmp_path, env=variables, check=True, timeout=180)
    assert b"--verifier.function_kwargs.key=***" in next(run.glob("wandb/offline-run-*/run-*.wandb")).read_bytes()
    assert files_with_secret(run) == []


def test_wandb_follows_the_users_mode(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("wandb")
    monkeypatch.setenv("WANDB_MODE", "disabled")
    subprocess.run([sys.executable, "-c", WRITE, "wandb", str(tmp_path)], check=True, timeout=180)
    assert not list(tmp_path.glob("wandb/*run-*"))


@pytest.mark.parametrize("logged_in", [False, True], ids=["no login", "no server"])
def test_wandb_online_neither_asks_nor_hangs_but_writes_offline(
    logged_in: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("wandb")
    monkeypatch.delenv("WANDB_MODE")
    monkeypatch.setenv("TERM", "xterm")
    if logged_in:
        monkeypatch.setenv("WANDB_API_KEY", "0" * 40)
        monkeypatch.setenv("WANDB_INIT_TIMEOUT", "3")
    ours, its = pty.openpty()
    with open(ours, "rb", buffering=0) as screen, open(its, "wb") as terminal:
        command = [sys.executable, "-c", WRITE, "wandb", str(tmp_path)]
        subprocess.run(command, stdin=terminal, stderr=terminal, check=True, timeout=180)
        assert b"W&B writes offline" in screen.read(65536)
    assert read_wandb(tmp_path) == [(1, 0.5), (2, 0.25)]


def test_none_is_fine(tmp_path: Path) -> None:
    with open_trackers([], Tracked(tmp_path, "learner", {})) as log:
        log(1, Metrics("learner").scalars())
    assert list(tmp_path.iterdir()) == []


def test_one_that_is_not_installed_is_named_with_what_to_do(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "wandb", None)
    with (
        pytest.raises(ConfigError, match=r'metrics.trackers names "wandb".*pip install .*\[wandb\]'),
        open_trackers(["wandb"], Tracked(tmp_path, "learner", {})),
    ):
        pass
