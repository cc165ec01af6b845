"""Saved functions have the names of environment variables in the place of their keys, and get the present keys."""

import base64
import json
import os
import subprocess
import sys

import pytest

from gvm_stream.broker.fingerprints.sources import source_fingerprint
from gvm_stream.common.user_code import require_variables
from gvm_stream.errors import ConfigError
from tests.support import ROOT
from tests.support.made_up_secret import ROTATED, SECRET, files_with_secret, kept_files

MODULE = """
import base64, os
ENCODED, BARE = base64.b64encode(os.environ["GRADER"].encode()).decode(), None
HEADERS, GIVEN = {"Authorization": "Bearer " + os.environ["GRADER"]}, None
def in_module(): return HEADERS["Authorization"] + GIVEN[0]
def derived(): return [ENCODED, BARE]
"""
SCRIPT = """
import functools, json, os, sys, urllib.request
from os import environ
from pathlib import Path
from gvm_stream.api.functions import save_functions
import helper

KEY = os.environ["GRADER"]
URL, RAW, TABLE = f"https://host/score?key={KEY}", KEY.encode(), {KEY: [{"Bearer " + KEY}]}
REQUEST = urllib.request.Request("https://host", headers={"Authorization": KEY})
HARMLESS = [os.environ[name] for name in ("ON", "USE_AUTH", "DATA", "MODEL", "SORT_KEY", "TASK")]
KEYS, PASSWORD = os.environ["JUDGE_KEYS"].split(","), json.loads(os.environ["DB_SECRET"])["password"]
helper.BARE = KEY.removeprefix("made-up-")
helper.GIVEN, UNUSED = [KEY], os.environ["OTHER_TOKEN"]

def enclosing(key):
    return lambda: key
class Client:
    of_class = KEY
    def __init__(self):
        self.key = bytearray(RAW)
    def __call__(self):
        return self.of_class + self.key.decode()

functions = {
    "named": lambda: KEY, "url": lambda: URL, "raw": lambda: RAW.decode(), "table": lambda: repr(TABLE),
    "request": lambda: REQUEST.get_header("Authorization"), "enclosed": enclosing(KEY), "default": lambda key=KEY: key,
    "partial": functools.partial(str, KEY), "client": Client(), "mapping": lambda: environ["GRADER"],
    "looked_up": lambda: globals()["KE" + "Y"], "module": helper.in_module,
    "parts": lambda: [*KEYS, PASSWORD], "derived": helper.derived,
    "harmless": lambda: HARMLESS,
}
Path(sys.argv[1]).parent.mkdir(exist_ok=True)
Path(sys.argv[1]).write_bytes(save_functions(functions).source)
"""
CALL = """
import json
from gvm_stream.common.user_code import import_path
print(json.dumps({name: function() for name, function in import_path("run/saved.py:_functions").items()}))
"""
HARMLESS = {"ON": "1", "USE_AUTH": "true", "DATA": "/data/of/a1b2c3d4e5f6a7b8", "MODEL": "Qwen/Qwen2.5-0.5B-Instruct"}
HARMLESS |= {"SORT_KEY": "difficulty", "TASK": "arithmetic_with_carry"}
FIRST = {"GRADER": SECRET, "OTHER_TOKEN": "of-no-function", **HARMLESS}
FIRST |= {"JUDGE_KEYS": "old-key-1,old-key-2", "DB_SECRET": '{"user_name_1": "me", "password": "old-pass-3"}'}
LATER = {name: FIRST[name].replace("old", "newer") for name in ("JUDGE_KEYS", "DB_SECRET")} | {"GRADER": ROTATED}


def python(folder, variables, *arguments):
    environment = {**os.environ, "PYTHONPATH": str(ROOT), **variables}
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    folder = tmp_path_factory.mktemp("project")
    (folder / "helper.py").write_text(MODULE)
    (folder / "script.py").write_text(SCRIPT)
    done = python(folder, FIRST, "script.py", "run/saved.py")
    assert done.returncode == 0, done.stderr
    return folder


def test_no_way_of_holding_a_secret_saves_it(project):
    assert files_with_secret(project / "run") == []
    kept = repr(kept_files(project / "run" / "saved.py"))
    assert [key for key in (SECRET, "old-key-1", "old-key-2", "old-pass-3") if key in kept] == []


def test_the_functions_get_the_present_secrets_and_need_no_other_variable(project):
    done = python(project, LATER, "-c", CALL)
    results = json.loads(done.stdout or pytest.fail(done.stderr))
    assert results.pop("harmless") == [*HARMLESS.values()]
    assert results.pop("parts") == ["newer-key-1", "newer-key-2", "newer-pass-3"]
    assert results.pop("derived")[0] == base64.b64encode(ROTATED.encode()).decode()
    assert results["url"] == f"https://host/score?key={ROTATED}"
    assert [name for name, text in results.items() if ROTATED not in text or SECRET in text] == []


def test_a_missing_variable_is_named(project):
    assert "needs the environment variable GRADER" in python(project, LATER | {"GRADER": ""}, "-c", CALL).stderr


def test_a_list_of_another_length_is_named(project):
    said = python(project, LATER | {"JUDGE_KEYS": "only-key-1"}, "-c", CALL).stderr
    assert "JUDGE_KEYS has 1 parts; expected 2" in said


def test_what_the_script_has_made_of_a_key_and_set_in_a_module_is_kept(project):
    assert json.loads(python(project, FIRST, "-c", CALL).stdout)["derived"][1] == SECRET.removeprefix("made-up-")


def test_a_missing_variable_is_found_without_an_import(project, monkeypatch):
    settings = {"verifier": {"functions": {f"{project}/run/saved.py:url": 1.0}}}
    monkeypatch.setenv("JUDGE_KEYS", "any")
    monkeypatch.setenv("DB_SECRET", "any")
    with pytest.raises(ConfigError, match="needs the environment variable GRADER, which is not set"):
        require_variables(settings)
    monkeypatch.setenv("GRADER", ROTATED)
    require_variables(settings)


def test_new_keys_make_no_other_reward(project):
    (project / "plain.py").write_text(SCRIPT.replace(' "derived": helper.derived,', ""))
    for name, variables in (("first", FIRST), ("again", FIRST | LATER)):
        python(project, variables, "plain.py", f"{name}/saved.py")
    first, again = (source_fingerprint([f"{project}/{name}/saved.py:url"]) for name in ("first", "again"))
    assert first.parts == again.parts != {}
