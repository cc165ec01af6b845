"""The keys that a user gets without asking: where they are, and which folders are not trusted."""

from __future__ import annotations

import os
import stat
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest
import zmq

from gvm_stream.config import StreamSection
from gvm_stream.errors import ConfigError
from gvm_stream.stream.protocol.keys import create_keys, load_entries
from gvm_stream.stream.protocol.own_keys import keys_folder, own_keys
from tests.support.doubles import mounted

IN_HOME = Path(".local/state/gvm-stream/keys")
NOBODY = 65534


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "home").mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.delenv("XDG_STATE_HOME")
    return tmp_path / "home"


@pytest.fixture(autouse=True)
def temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The place of the keys if the home will not do."""
    (tmp_path / "tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    return tmp_path / "tmp" / f"gvm-stream-keys-{os.geteuid()}"


def give_away(folder: Path) -> None:
    if os.geteuid():
        pytest.skip("only root can give a folder to another user")
    os.chown(folder, NOBODY, NOBODY)


def replace_by_link(folder: Path) -> None:
    folder.symlink_to(folder.rename(folder.with_name("elsewhere")))


EXPOSURES: dict[str, Callable[[Path], None]] = {
    "belongs to another user": give_away,
    "is open to other users": lambda folder: folder.chmod(0o750),
    "is a link": replace_by_link,
}


def test_keys_are_made_once_and_for_the_user_alone_whatever_the_umask(home: Path) -> None:
    before = os.umask(0)
    try:
        folder = own_keys()
    finally:
        os.umask(before)
    assert folder == home / IN_HOME
    assert {stat.S_IMODE(path.stat().st_mode) for path in (folder, *folder.iterdir())} == {0o700, 0o600}
    assert {path.stat().st_mode & 0o022 for path in folder.parents if path.is_relative_to(home)} == {0}
    assert load_entries(folder) == load_entries(own_keys())


def test_stream_keys_take_their_place(home: Path) -> None:
    assert keys_folder(StreamSection(keys="given")) == Path("given")
    assert not any(home.iterdir())


def test_plain_text_needs_no_keys_and_yields_to_stream_keys(home: Path) -> None:
    assert keys_folder(StreamSection(allow_plaintext=True)) is None
    assert keys_folder(StreamSection(allow_plaintext=True, keys="given")) == Path("given")
    assert not any(home.iterdir())


def test_a_libzmq_that_cannot_use_keys_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zmq, "has", lambda capability: False)
    with pytest.raises(ConfigError, match=r"built without CURVE.*pyzmq"):
        keys_folder(StreamSection())


def test_xdg_state_home_counts_if_it_is_absolute(home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    assert own_keys() == tmp_path / "state" / "gvm-stream" / "keys"
    monkeypatch.setenv("XDG_STATE_HOME", "state")
    assert own_keys() == home / IN_HOME


def test_processes_that_start_together_get_the_same_keys(home: Path) -> None:
    script = (
        "from gvm_stream.stream.protocol.own_keys import own_keys\n"
        "print(flush=True), input()\n"
        "print((own_keys() / 'public.keys').read_text())\n"
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    with ExitStack() as stack:
        processes = [stack.enter_context(subprocess.Popen([sys.executable, "-c", script], **pipes)) for _ in range(4)]
        for process in processes:
            process.stdout.readline()
        for process in processes:
            process.stdin.write("\n")
        seen = {process.stdout.read().strip() for process in processes}
    assert seen == {(home / IN_HOME / "public.keys").read_text().strip()}
    assert [path.name for path in (home / IN_HOME).parent.iterdir()] == ["keys"]


def test_a_read_only_home_leaves_the_temporary_folder(home: Path, temporary: Path) -> None:
    with mounted(home, "ro"):
        assert own_keys() == temporary


def test_a_home_that_gets_room_takes_the_keys_that_stood_in_for_it(
    home: Path, temporary: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (home / ".local").touch()
    assert own_keys() == temporary
    (home / ".local").unlink()
    assert own_keys() == home / IN_HOME
    assert load_entries(home / IN_HOME) == load_entries(temporary)
    assert {stat.S_IMODE(path.stat().st_mode) for path in (own_keys(), *own_keys().iterdir())} == {0o700, 0o600}
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "other"))
    assert load_entries(own_keys()) != load_entries(temporary)


def test_no_home_leaves_the_temporary_folder(temporary: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", os.devnull)
    assert own_keys() == temporary


def test_no_home_and_no_entry_in_passwd_leave_the_temporary_folder(
    temporary: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("HOME")
    monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)
    assert own_keys() == temporary


def test_nothing_is_written_to_the_home_of_another_user(home: Path, temporary: Path) -> None:
    give_away(home)
    assert own_keys() == temporary
    assert not any(home.iterdir())


@pytest.mark.parametrize("problem", EXPOSURES)
def test_exposed_keys_in_the_home_are_not_used(
    problem: str, home: Path, temporary: Path, caplog: pytest.LogCaptureFixture
) -> None:
    EXPOSURES[problem](own_keys())
    assert own_keys() == own_keys() == temporary
    (warning,) = caplog.messages
    assert f"{home / IN_HOME} are not used, because that folder {problem}" in warning


@pytest.mark.parametrize("problem", EXPOSURES)
def test_exposed_keys_in_the_temporary_folder_are_refused(
    problem: str, temporary: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", os.devnull)
    create_keys(temporary)
    EXPOSURES[problem](temporary)
    with pytest.raises(ConfigError, match=f"{temporary} {problem}.*: set XDG_STATE_HOME .* stream.keys"):
        own_keys()
