"""The file of a script's functions has the names of environment variables, and none of their secrets."""

import json
import os
import subprocess
import sys

import pytest

from gvm_stream.common.user_code import require_variables
from gvm_stream.errors import ConfigError
from tests.support import ROOT
from tests.support.made_up_secret import ROTATED, SECRET, files_with_secret

MODULE = """
import os
HEADERS, GIVEN = {"Authorization": "Bearer " + os.environ["GRADER"]}, None
def in_module(): return HEADERS["Authorization"] + GIVEN[0]
"""
SCRIPT = """
import base64, functools, os, sys, urllib.request
from os import environ
from pathlib import Path
from gvm_stream.api.functions import save_functions
import helper

KEY = os.environ["GRADER"]
URL, RAW, TABLE = f"https://host/score?key={KEY}", KEY.encode(), {KEY: [{"Bearer " + KEY}]}
REQUEST = urllib.request.Request("https://host", headers={"Authorization": KEY})
HARMLESS = [os.environ[name] for name in ("ON", "USE_AUTH", "DATA", "MODEL", "SORT_KEY", "TASK")]
WORDS, BASIC = os.environ["WORDS"], base64.b64encode(b"me:" + RAW)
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
    "looked_up": lambda: globals()["KE" + "Y"], "module": helper.in_module, "words": lambda: WORDS,
    "harmless": lambda: HARMLESS,
}
if sys.argv[2:]:
    functions = {"basic": lambda: BASIC}
else:
    del BASIC
Path(sys.argv[1]).parent.mkdir(exist_ok=True)
Path(sys.argv[1]).write_bytes(save_functions(functions).source)
"""
CALL = """
import json, runpy
print(json.dumps({name: function() for name, function in runpy.run_path("run/saved.py")["_functions"].items()}))
"""
HARMLESS = {"ON": "1", "USE_AUTH": "true", "DATA": "/data/of/a1b2c3d4e5f6a7b8", "MODEL": "Qwen/Qwen2.5-0.5B-Instruct"}
HARMLESS |= {"SORT_KEY": "difficulty", "TASK": "arithmetic_with_carry"}
FIRST = {"GRADER": SECRET, "WORDS": "correct-horse-battery", "OTHER_TOKEN": "of-no-function", **HARMLESS}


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


def test_the_functions_get_the_present_secrets_and_need_no_other_variable(project):
    done = python(project, {"GRADER": ROTATED, "WORDS": "other-horse"}, "-c", CALL)
    results = json.loads(done.stdout or pytest.fail(done.stderr))
    assert (results.pop("harmless"), results.pop("words")) == ([*HARMLESS.values()], "other-horse")
    assert results["url"] == f"https://host/score?key={ROTATED}"
    assert [name for name, text in results.items() if ROTATED not in text or SECRET in text] == []


def test_a_missing_variable_is_named(project):
    assert "the environment variable GRADER is not set" in python(project, {"WORDS": "any"}, "-c", CALL).stderr


def test_a_missing_variable_is_found_without_an_import(project, monkeypatch):
    settings = {"verifier": {"functions": {f"{project}/run/saved.py:url": 1.0}}}
    monkeypatch.setenv("WORDS", "any")
    with pytest.raises(ConfigError, match="needs the environment variable GRADER, which is not set"):
        require_variables(settings)
    monkeypatch.setenv("GRADER", ROTATED)
    require_variables(settings)


def test_a_new_key_makes_no_other_reward(project):
    python(project, FIRST | {"GRADER": ROTATED}, "script.py", "again/saved.py")
    first, again = ((project / name / "saved.py").read_text().splitlines()[1] for name in ("run", "again"))
    assert json.loads(first.partition(":")[2])[0]["parts"] == json.loads(again.partition(":")[2])[0]["parts"]


def test_an_encoded_secret_is_refused(project):
    said = python(project, FIRST, "script.py", "basic/saved.py", "basic").stderr
    assert "reward basic holds the value of the environment variable GRADER encoded" in said
