"""Reward functions of a script behave in another process as they do in the script."""

from __future__ import annotations

import datetime
import importlib
import json
import os
import subprocess
import sys
from decimal import Decimal
from pathlib import Path

import pandas as pd
import pytest
from transformers import AutoTokenizer

from gvm_stream.api.data_keys import data_source
from gvm_stream.config import DataSection, VerifierSection
from gvm_stream.errors import ConfigError
from gvm_stream.tasks.data.prompt_store import load_prompt_set
from gvm_stream.tasks.data.rows.prompt import read_prompt
from gvm_stream.tasks.data.sources import read_rows
from gvm_stream.verify.reward_function import forget_functions
from gvm_stream.verify.scoring import judge
from gvm_stream.verify.verdict import VerifyItem
from tests.support import ROOT
from tests.support.made_up_secret import kept_files
from tests.support.reward_calls import call
from tests.support.reward_keys import reward_keys

MODULE = """
import types
BONUS, OPTIONS, loaded, connection = 1, types.SimpleNamespace(extra=0), False, None
class Scale:
    factor = 1
def from_module(response):
    global loaded, connection
    if not loaded:
        loaded, connection = True, (0 for _ in iter(int, 1))
    return Scale.factor * BONUS + OPTIONS.extra + next(connection)
"""
SCRIPT = """
import dataclasses, enum, functools, json, multiprocessing, sys, threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
import rewards
from peft import from_module as shadowing
from gvm_stream.api.reward_keys import saved_reward
from gvm_stream.api.reward_keys import weighted_parts

rewards.BONUS, rewards.Scale.factor, rewards.OPTIONS.extra = 2, 3, 1
rewards.from_module("")
LOCK, POOL, LOG, FACTOR = threading.Lock(), ThreadPoolExecutor(2), open("log", "w"), int(sys.argv[1])

@functools.cache
def fibonacci(n):
    return n if n < 2 else fibonacci(n - 1) + fibonacci(n - 2)

@functools.lru_cache(maxsize=4)
def cached(response):
    return fibonacci(50) * FACTOR

def timed(function):
    def wrapper(*args, **kwargs):
        with LOCK:
            return POOL.submit(function, *args, **kwargs).result()
    return wrapper

@timed
def decorated(completions, **kwargs):
    print("judged", file=LOG)
    return [len(one) for one in completions]

class Level(enum.Enum):
    HARD = 3

@dataclasses.dataclass
class Scorer:
    level: Level
    @functools.cached_property
    def weight(self):
        return self.level.value
    def __call__(self, response):
        return self.weight

@functools.singledispatch
def size(value):
    return 0

@size.register
def _(value: str):
    return 5

def square(n):
    return n * n

def in_a_pool(response):
    with multiprocessing.get_context("fork").Pool(1) as pool:
        return pool.apply(square, (size(response),))

def check_abc():
    return 11

def by_name(response):
    return globals()[f"check_{response}"]()

functions = [cached, decorated, Scorer(Level.HARD), in_a_pool, by_name, rewards.from_module, shadowing]
print(json.dumps(saved_reward(weighted_parts(functions), Path("run/inputs/rewards.py").absolute())))
"""
JUDGE = """
import json, sys
from tests.support.reward_calls import call
from gvm_stream.verify.verdict import VerifyItem
item = VerifyItem(answer="", response="abc")
print(json.dumps({path.rpartition(":")[2]: call(path, item) for path in sys.argv[1:]}))
"""


def python(folder: Path, *arguments: str):
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    done = subprocess.run([sys.executable, *arguments], cwd=folder, env=environment, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr.decode()
    return json.loads(done.stdout)


def test_functions_of_a_script_keep_their_caches_decorators_and_modules(tmp_path):
    (tmp_path / "project").mkdir()
    for name, text in (("train", SCRIPT), ("rewards", MODULE), ("peft", MODULE)):
        (tmp_path / "project" / f"{name}.py").write_text(text)
    checksums = [python(tmp_path, "project/train.py", factor)[1] for factor in "21"]
    keys, checksum = python(tmp_path, "project/train.py", "1")
    assert checksums[0] != checksums[1] == checksum
    assert python(tmp_path, "-c", JUDGE, *keys["functions"]) == {
        "cached": 12586269025,
        "decorated": 3,
        "Scorer": 3,
        "in_a_pool": 25,
        "by_name": 11,
        "from_module": 7,
        "from_module_2": 1,
    }
    assert (tmp_path / "log").read_text() == "judged\n"


def test_functions_that_569f97a_saved_still_load_beside_a_module_of_the_same_name(tmp_path):
    (tmp_path / "rewards.py").write_text(MODULE)
    saved = ROOT / "tests" / "stored" / "rewards-569f97a.txt"
    (tmp_path / "inputs").mkdir()
    (tmp_path / "inputs" / "rewards.py").write_bytes(saved.read_bytes())
    assert python(tmp_path, "-c", JUDGE, "inputs/rewards.py:from_module") == {"from_module": 1}


def test_a_function_that_cannot_be_sent_is_refused_with_the_variable(tmp_path):
    numbers = (n for n in range(3))
    with pytest.raises(ConfigError, match=r"reward reward cannot be sent .* uses `numbers`: cannot pickle"):
        reward_keys(lambda response: next(numbers), tmp_path / "rewards.py")


def test_the_module_in_which_a_closure_was_made_is_not_imported(tmp_path):
    keys = reward_keys(lambda response: len(response), tmp_path / "rewards.py")
    assert python(tmp_path, "-c", f"{JUDGE}assert {__name__!r} not in sys.modules", keys["function"]) == {"reward": 3}


def test_prompts_are_prepared_beside_a_function_that_holds_a_tokenizer(tmp_path):
    example = ROOT / "examples" / "arithmetic"
    tokenizer = AutoTokenizer.from_pretrained(example / "model")
    keys = reward_keys(lambda response: len(tokenizer.encode(response)), tmp_path / "rewards.py")
    config = {"model": {"path": str(example / "model")}, "data": {"train": str(example / "heldout.jsonl")}}
    config |= {"verifier": keys, "sampling": {"max_tokens": 8}}
    config["data"]["max_prompt_tokens"] = 64
    (tmp_path / "config.json").write_text(json.dumps(config))
    command = [sys.executable, "-m", "gvm_stream.tasks.data.prepare", tmp_path / "config.json", tmp_path / "prompts"]
    subprocess.run(command, cwd=ROOT, check=True)
    assert load_prompt_set(tmp_path / "prompts").train


def test_a_key_that_a_module_reads_from_the_environment_is_not_saved(tmp_path, monkeypatch):
    (tmp_path / "judged.py").write_text("import os\nKEY = os.environ['KEY']\ndef key(response): return len(KEY)")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("KEY", secret := "k" * 30)
    keys = reward_keys(importlib.import_module("judged").key, tmp_path / "run" / "rewards.py")
    assert secret not in repr(kept_files(tmp_path / "run" / "rewards.py"))
    monkeypatch.setenv("KEY", "r" * 20)
    assert python(tmp_path, "-c", JUDGE, keys["function"]) == {"key": 20}


def test_a_corrected_file_is_read_again(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    (tmp_path / "corrected.py").write_text("from corrected_helper import from_module")
    for bonus in (1, 2):
        (tmp_path / "corrected_helper.py").write_text(MODULE.replace("= 1,", f"= {bonus},"))
        os.utime(tmp_path / "corrected_helper.py", ns=(bonus, bonus))  # within one second, and of the same size
        forget_functions()
        assert call(f"{tmp_path}/corrected.py:from_module", VerifyItem(answer="", response="")) == bonus


SEEN = []


def plain(response, answer):
    return SEEN.append(answer) or 1


def pair(prediction, reference):
    return SEEN.append(reference) or 1


def trl(completions, answer, **kwargs):
    return [SEEN.append(answer[0]) or 1]


def verl(data_source, solution_str, ground_truth, extra_info=None):
    return SEEN.append(ground_truth) or 1


def for_texts(response, answer):
    return response.endswith("####" + answer)


def verdict_of(function, rows, folder):
    path = data_source(rows, "data", folder / "train")
    data = DataSection(train=path, source=Path(path).suffix[1:])
    verifier = VerifierSection(kind="python", function=f"{__name__}:{function.__name__}")
    prompt = read_prompt(data, verifier, None, "train", next(read_rows(data, "train")))
    return judge(verifier, VerifyItem(answer=prompt.answer, response="####7", columns=prompt.columns))


@pytest.mark.parametrize("function", [plain, pair, trl, verl])
@pytest.mark.parametrize(
    "answer",
    [
        *(7, 7.0, False, " 7\n", [1, 2], [], {"a": [1]}, Decimal("1.50"), b"\xff", datetime.date(2024, 2, 29)),
        *(datetime.datetime(2024, 2, 29, 1, 2), datetime.timedelta(days=-1, seconds=1.5)),
    ],
)
def test_the_gold_answer_keeps_its_type_in_every_form_of_function(tmp_path, function, answer):
    SEEN.clear()
    assert verdict_of(function, [{"prompt": "3+4=", "answer": answer}], tmp_path).reward == 1
    assert (SEEN[0], type(SEEN[0])) == (answer, type(answer))


def test_a_date_of_a_data_frame_arrives_as_one(tmp_path):
    frame = pd.DataFrame({"prompt": ["a", "b"], "answer": pd.to_datetime(["2024-02-29", None])})
    assert verdict_of(plain, frame, tmp_path).reward == 1
    assert SEEN[-1] == datetime.datetime(2024, 2, 29)


def test_a_function_that_needs_the_gold_answer_as_a_text_gets_it_so(tmp_path):
    assert verdict_of(for_texts, [{"prompt": "3+4=", "answer": 7}], tmp_path).reward == 1
