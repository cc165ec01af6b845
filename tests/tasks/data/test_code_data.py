"""Data sets of programming tasks with their published columns, from `init` to verdicts."""

import base64
import gzip
import json
import pickle
import subprocess
import zlib

import pytest
from datasets import Dataset

from gvm_stream.commands.verify.dataset import check_rows
from gvm_stream.config.file import load_config
from gvm_stream.tasks.data.prompt_store import describe
from gvm_stream.verify.code.confinement import confinement
from gvm_stream.verify.scoring import judge
from gvm_stream.verify.verdict import VerifyItem
from tests.support.code_data import prepared
from tests.support.init_command import init

METHOD = "class Solution:\n    def mean(self, xs: List[int]) -> float:\n        "
FUNCTION = "def mean(xs: List[int]):\n    return sum(xs) / len(xs)"
SCRIPT = "xs = [*map(int, input().split())]\nprint(sum(xs) / len(xs))"


def packed(value):
    return base64.b64encode(zlib.compress(pickle.dumps(value))).decode()


def live(kind, public, private, **columns):
    first, second = (json.dumps([{"input": a, "output": b, "testtype": kind}]) for a, b in (public, private))
    return {
        "question_content": "Mean NUMBER",
        "public_test_cases": first,
        "private_test_cases": packed(second),
        **columns,
    }


def apps(starter="", **tests):
    return {"question": "Mean NUMBER", "solutions": "[]", "input_output": json.dumps(tests), "starter_code": starter}


SETS = {
    "HumanEval": (
        {
            "prompt": 'from typing import List\n\ndef mean(xs: List[int]):\n    """NUMBER"""\n',
            "canonical_solution": "    return sum(xs) / len(xs)",
            "test": "METADATA = {}\ndef check(candidate):\n    assert candidate([1, 2]) == 1.5",
            "entry_point": "mean",
        },
        FUNCTION,
    ),
    "MBPP": (
        {"text": "NUMBER", "code": "x", "test_list": ["assert mean(b) == 1.5"], "test_setup_code": "b = List([1, 2])"},
        f"class List(list): pass\n{FUNCTION}",
    ),
    "MBPP sanitized": (
        {"prompt": "NUMBER", "test_imports": ["import math"], "test_list": ["assert math.ceil(mean([1, 2])) == 2"]},
        f"List = list\n{FUNCTION}",
    ),
    "APPS": (apps(inputs=["2\n", ["0 0 1"]], outputs=["2\n", ["0.333333"]]), SCRIPT),
    "APPS calls": (apps("def mean(xs):\n\t", fn_name="mean", inputs=[[[0, 0, 1]]], outputs=[[0.333333]]), FUNCTION),
    "LiveCodeBench": (live("stdin", ("2", "2.0"), ("1 2", "1.5"), starter_code="", metadata="{}"), SCRIPT),
    "LiveCodeBench calls": (
        live("functional", ("[2]", "2"), ("[1, 2]", "1.5"), starter_code=METHOD, metadata='{"func_name": "mean"}'),
        f"{METHOD}return reduce(add, xs) / len(xs)",
    ),
    "object": (
        {"prompt": "from typing import List\nWrite mean NUMBER.", "answer": {"asserts": "assert mean([1, 2]) == 1.5"}},
        FUNCTION,
    ),
}


def configured(folder, row, *more, ending="jsonl", options=()):
    rows = [*(json.loads(json.dumps(row).replace("NUMBER", str(n))) for n in range(12)), *more]
    path, lines = folder / f"tasks.{ending}", "\n".join(map(json.dumps, rows)).encode()
    if "jsonl" in ending:
        path.write_bytes(gzip.compress(lines) if ending.endswith("gz") else lines)
    else:
        getattr(Dataset.from_list(rows), f"to_{ending}")(path)
    status, out = init(folder, path, *options)
    assert status == 0
    return load_config(out)


@pytest.mark.parametrize(
    ("name", "ending"),
    [*((name, "jsonl") for name in SETS), ("HumanEval", "jsonl.gz"), ("MBPP sanitized", "csv"), ("object", "parquet")],
)
def test_published_columns_reward_the_right_program_only(tmp_path, name, ending):
    row, right = SETS[name]
    config = configured(tmp_path, row, ending=ending)
    prompts = prepared(config)
    assert (config.verifier.kind, prompts.bad_rows) == ("code", ())
    prompt = prompts.train[0]
    assert ("standard input" if right == SCRIPT else "mean") in prompt.text
    for program, reward in ((right, 1), (right.replace("/", "//"), 0), ("pass", 0)):
        verdict = judge(config.verifier, VerifyItem(answer=prompt.answer, response=f"```python\n{program}\n```"))
        assert verdict.reward == reward, verdict


def test_a_model_without_chat_template_continues_with_the_body_of_the_function(tmp_path):
    config = configured(tmp_path, SETS["HumanEval"][0], options=["--data.format=raw"])
    prompt = prepared(config).train[0]
    assert prompt.text.endswith('"""')
    item = VerifyItem(answer=prompt.answer, response="\n    return sum(xs) / len(xs)\n\nprint(mean(", truncated=True)
    assert judge(config.verifier, item).reward == 1


def test_rows_without_tests_and_repeated_questions_do_not_stop_a_run(tmp_path):
    row = SETS["APPS"][0]
    again = {**apps(inputs=["1"], outputs=["1"]), "question": "Mean 1"}
    config = configured(tmp_path, row, {**row, "input_output": ""}, apps(inputs=["1"], outputs=[""]), again)
    for refused in (prepared(config).bad_rows, check_rows(config).refused):
        assert [bad.problem for bad in refused] == ["missing_answer", "unreadable_gold", "duplicate"]


def test_packed_tests_are_never_unpickled(tmp_path):
    class Touch:
        def __reduce__(self):
            return (tmp_path / "touched").touch, ()

    row = SETS["LiveCodeBench"][0]
    (bad,) = check_rows(configured(tmp_path, row, {**row, "private_test_cases": packed(Touch())})).refused
    assert "private_test_cases is neither JSON nor a packed JSON text" in bad.detail
    assert not (tmp_path / "touched").exists()


def test_the_largest_tests_of_a_large_row_are_left_out_and_reported(tmp_path):
    row = apps(inputs=["1" * 500, "2" * 900, "3"], outputs=["a", "b", "c"])
    prompts = prepared(configured(tmp_path, row, options=["--verifier.code.tests_kib=1"]))
    assert [case["stdout"] for case in json.loads(prompts.train[0].answer)["tests"]] == ["a", "c"]
    assert "12 large tests left out" in describe(prompts)


@pytest.mark.parametrize("options", [[], ["--verifier.code.wall_s=100"], ["--verifier.kind=code"]])
def test_a_verdict_has_time_for_the_program_and_for_starting_its_tests(tmp_path, options):
    verifier = configured(tmp_path, apps(inputs=["1"] * 500, outputs=["1"] * 500), options=options).verifier
    assert verifier.timeout_s >= verifier.code.wall_s + 70


def test_all_rows_are_checked_in_one_sandbox(tmp_path, monkeypatch):
    config = configured(tmp_path, SETS["MBPP"][0])
    confinement()
    started, popen = [], subprocess.Popen
    monkeypatch.setattr(subprocess, "Popen", lambda *a, **k: started.append(popen(*a, **k)) or started[-1])
    assert not check_rows(config).refused
    assert not prepared(config).bad_rows
    assert [process.returncode for process in started] == [0, 0]
