"""What a resume notices of files that were corrected in place."""

import importlib
import json
import os
import sys
from pathlib import Path

import pytest

from gvm_stream.api.functions import save_functions
from gvm_stream.broker.fingerprints.fingerprint import CODE
from gvm_stream.broker.fingerprints.run import changed_data_files, compare_with_run, fingerprints_of
from gvm_stream.config.file import parse_config

RUN = Path()
READER = "def score(response): return response in open('key.txt').read()\n"


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("rows.jsonl", "key.txt", "prompts.msgpack"):
        Path(name).write_text("1")
    Path("reward.py").write_text(READER)


def config(**verifier):
    verifier = verifier or {"kind": "python", "function": "reward.py:score"}
    return parse_config({"model": {"path": "m"}, "data": {"train": "rows.jsonl"}, "verifier": verifier}, "run.toml")


def begin():
    (first := fingerprints_of(config(), RUN)).save(RUN)
    return first.reward_code


def resume(**verifier):
    now, changed, warnings = compare_with_run(config(**verifier), RUN)
    now.save(RUN)
    return now.reward_code, changed, " ".join(warnings)


@pytest.mark.parametrize("saved", [False, True])
@pytest.mark.parametrize(("file", "name"), [("key.txt", "key.txt"), ("own_reader.py", CODE)])
def test_a_corrected_file_of_the_reward_is_a_change_once(tmp_path, monkeypatch, file, name, saved):
    Path("own_reader.py").write_text(READER)
    Path("reward.py").write_text("from own_reader import score")
    if saved:
        monkeypatch.syspath_prepend(tmp_path)
        Path("reward.py").write_bytes(save_functions({"score": importlib.import_module("own_reader").score}).source)
        del sys.modules["own_reader"]
    first = begin()
    assert resume() == (first, [], "")
    Path(file).write_text(READER.replace(" in ", " == "))
    second, changed, _ = resume()
    assert (second != first, changed) == (True, [name])
    assert resume() == (second, [], "")


def write_reward(source, saved):
    if saved:
        exec(source, names := {"__name__": "__main__"})
        source = save_functions({"score": names["score"]}).source.decode()
    Path("reward.py").write_text(source)


@pytest.mark.parametrize(
    ("imports", "saved"),
    [
        ("from own_graders import own_gsm", True),
        ("from own_graders import own_gsm", False),
        ("import sys; sys.path.append('own_graders'); import own_gsm", False),
    ],
)
def test_a_corrected_module_in_another_folder_is_a_change(imports, saved):
    Path("own_graders").mkdir()
    (module := Path("own_graders/own_gsm.py")).write_text("LIMIT = 1")
    write_reward(f"def score(response):\n    {imports}\n    return own_gsm.LIMIT", saved)
    first = begin()
    assert resume() == (first, [], "")
    module.write_text("LIMIT = 2")
    second, changed, _ = resume()
    assert (second != first, changed) == (True, [CODE])


def test_a_changed_module_on_the_python_path_is_named(monkeypatch):
    Path("lib").mkdir()
    monkeypatch.syspath_prepend(Path("lib").absolute())
    Path("lib/own_grader.py").write_text("score = min")
    Path("reward.py").write_text("from own_grader import score")
    assert (begin(), [], "") == resume()
    Path("lib/own_grader.py").write_text("score = max")
    assert "own_grader.py (which is imported from another folder)" in resume()[2]


@pytest.mark.parametrize("saved", [False, True])
@pytest.mark.parametrize(
    ("expression", "named"),
    [
        ("importlib.import_module(response)", "`import_module`"),
        ("os.system('python check.py')", "`system`"),
        ("open(response), open('key.txt')", "the files that the code opens"),
        ("numpy.load(f'gold/{response}.npy')", "the files that the code opens"),
    ],
)
def test_computed_names_of_files_and_modules_cannot_be_compared(expression, named, saved):
    write_reward(f"import importlib, os, numpy\ndef score(response): return {expression}", saved)
    begin()
    assert named in resume()[2]


@pytest.mark.parametrize("saved", [False, True])
def test_logging_does_not_hide_a_corrected_file(saved):
    start = "import logging\nlog = logging.getLogger('own')\ndef main(): logging.basicConfig(level=20)\n"
    write_reward(start + READER.replace("return", "log.debug('system'); return"), saved)
    assert (begin(), [], "") == resume()
    Path("key.txt").write_text("2")
    assert resume()[1] == ["key.txt"]


def test_a_log_of_the_reward_is_no_change():
    Path("reward.py").write_text("def score(response): print(response, file=open('key.txt', 'a'))")
    first = begin()
    Path("key.txt").write_text("12")
    code, changed, warning = resume()
    assert (code, changed) == (first, [])
    assert "cannot tell whether the reward has changed in key.txt" in warning


def test_a_missing_file_and_a_service_cannot_be_compared():
    first = begin()
    Path("reward.py").unlink()
    assert "reward.py (which is not on this machine)" in resume()[2]
    assert "verifier.http.url" in resume(kind="http", http={"url": "http://127.0.0.1:1"})[2]
    Path("reward.py").write_text(READER)
    assert resume() == (first, [], "")


def test_corrected_rows_are_named_at_every_resume_and_change_the_reward_once_they_are_prepared():
    first = begin()
    Path("rows.jsonl").write_text("2")
    for _ in range(2):
        assert resume()[0] == first
        assert changed_data_files(config(), RUN) == {"data.train": "rows.jsonl"}
    Path("prompts.msgpack").write_text("2")
    assert changed_data_files(config(), RUN) == {}
    code, changed, warning = resume()
    assert (code != first, changed, warning) == (True, ["the rows of data.train"], "")


def test_a_run_of_an_earlier_release_keeps_its_checksum_and_is_told_what_that_leaves_open():
    Path("report.json").write_text(json.dumps({"reward_code": (stored := "548aee74161304ba")}))
    os.utime("prompts.msgpack", (0, 0))
    code, changed, warning = resume()
    assert (code, changed) == (stored, [])
    assert all(words in warning for words in ("changed in key.txt", "cannot tell whether data.train"))
    assert resume()[:2] == (stored, [])
