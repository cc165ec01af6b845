from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from gvm_stream.config.file import load_config
from gvm_stream.config.limits import MAX_BYTES, MAX_DEPTH
from gvm_stream.errors import ConfigError

VALID = '[model]\npath = "m"\n[data]\ntrain = "t"\nsystem = """ä\nb"""\n'
MANY = 200_000


def refusal(path: Path, *overrides: str) -> str:
    with pytest.raises(ConfigError) as caught:
        load_config(path, overrides)
    assert len(str(caught.value)) < 1000
    return str(caught.value)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "a.toml").write_text(VALID, encoding="utf-8")
    return tmp_path / "a.toml"


@pytest.mark.parametrize(
    ("name", "text", "words"),
    [
        ("lists.toml", "a = " + "[" * MANY, "more than 32 levels"),
        ("tables.toml", "a = " + "{a=" * MANY, "more than 32 levels"),
        ("key.toml", "a." * MANY + "a = 1", "more than 32 levels"),
        ("quoted.toml", "a = {" + '"a" . ' * MANY + "a = 1}", "more than 32 levels"),
        ("header.toml", "[" + "a." * MANY + "a]", "more than 32 levels"),
        ("lists.json", '{"a":' + "[" * MANY + "]" * MANY + "}", "more than 32 levels"),
        ("some.json", '{"a":' + "[" * 400 + "]" * 400 + "}", "more than 32 levels"),
        ("decimal.toml", "run.steps = " + "9" * MANY, "more than 64 bits"),
        ("hex.toml", "run.steps = 0x" + "f" * MANY, "more than 64 bits"),
        ("number.json", '{"run": {"steps": ' + "9" * 400 + "}}", "more than 64 bits"),
        ("name.toml", "a" * MANY + " = 1", "unknown key"),
        ("value.toml", f'run.steps = "{"a" * MANY}"', "expected `int`"),
    ],
    ids=lambda value: value[:12],
)
def test_a_file_beyond_the_limits_is_refused_in_a_short_sentence(tmp_path: Path, name, text, words) -> None:
    (tmp_path / name).write_text(text)
    sentence = refusal(tmp_path / name)
    assert words in sentence
    assert name in sentence


def test_a_huge_or_endless_file_is_not_read(file: Path) -> None:
    assert "larger than 1 MiB" in refusal(file, "data.chat_template=/dev/zero")
    os.truncate(file, 8 << 30)
    for path in (file, Path("/dev/zero")):
        assert refusal(path) == f"configuration file {path} is larger than 2 MiB, the most that is read"


@pytest.mark.parametrize(
    ("override", "words"),
    [
        ("data.system=" + "[" * MANY, "more than 32 levels"),
        ("data." * MANY + "a=1", "more than 32 levels"),
        ("run.steps=" + "9" * MANY, "more than 64 bits"),
        (f"run.steps={2**64}", "more than 64 bits"),
        ("data.system=" + "a" * MAX_BYTES, "larger than 2 MiB"),
        ("data.system=" + "\1" * (MAX_BYTES // 4), "larger than 2 MiB as JSON"),
    ],
    ids=lambda value: value[:14],
)
def test_an_override_beyond_the_limits_is_refused(file: Path, override: str, words: str) -> None:
    assert words in refusal(file, override)


def test_the_greatest_nesting_is_accepted_and_dots_in_a_text_are_none(file: Path) -> None:
    key = "environment.args" + ".a" * (MAX_DEPTH - 2)
    file.write_text(f"{key} = 1\n{VALID}")
    assert load_config(file, ['data.system="' + "a." * 100 + '"']).data.system == "a." * 100
    assert "more than 32 levels" in refusal(file, f"{key}=[1]")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
def test_a_file_as_windows_saves_it_is_the_same(file: Path, encoding: str) -> None:
    file.write_bytes(VALID.replace("\n", "\r\n").encode(encoding))
    assert load_config(file).data.system == "ä\nb"


def test_a_lack_of_permission_is_named(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:  # file modes do not bind root
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))

    monkeypatch.setattr(Path, "open", refuse)
    assert refusal(file) == f"configuration file {file} cannot be read: Permission denied"
