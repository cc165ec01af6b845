"""Gold answers in columns of narrow floats, and data without gold answers."""

import json

import pytest
from datasets import Dataset, Features, Value

from gvm_stream.commands.doctor import content
from gvm_stream.commands.verify.dataset import check_rows
from gvm_stream.config import DataSection
from gvm_stream.config.file import load_config
from gvm_stream.errors import DataError
from gvm_stream.runner.setup.decisions import decide
from gvm_stream.tasks.data.row_check import read_answer
from gvm_stream.tasks.data.sources import read_rows
from gvm_stream.verify.scoring import judge
from gvm_stream.verify.verdict import VerifyItem
from tests.support.code_data import prepared
from tests.support.init_command import MODEL, init, table

REWARDS = """\
def short(response): return len(response) < 5
def counted(response, words): return len(response.split()) == int(words)
def equal(response, answer): return response == answer
def brief(completions, **kwargs): return [-len(completion) for completion in completions]
"""


@pytest.mark.parametrize("source", ["parquet", "hub"])
@pytest.mark.parametrize(("dtype", "number"), [("float32", 1.9), ("float32", 12345.67), ("float16", 0.1)])
def test_narrow_floats_keep_their_decimals(tmp_path, source, dtype, number):
    row = {"prompt": "x", "answer": number, "more": {"golds": [number, None]}}
    features = Features(prompt=Value("string"), answer=Value(dtype), more={"golds": [Value(dtype)]})
    rows = Dataset.from_list([row], features)
    (rows.to_parquet if source == "parquet" else rows.save_to_disk)(tmp_path / "rows")
    (found,) = read_rows(DataSection(source=source, train=str(tmp_path / "rows")), "train")
    assert (read_answer(found.answer), found.columns) == (str(number), row)


def test_a_float32_that_was_exported_as_a_double_is_recognized():
    assert read_answer(1.899999976158142) == "1.9"
    for exact in (1 / 3, 0.0009765625, 1.8999999761581, 65536.125, 16777215.0):
        assert float(read_answer(exact)) == exact


@pytest.mark.parametrize(
    ("columns", "cells", "option"),
    [
        (["prompt"], [[]], "function=FILE:short"),
        (["question", "words"], [[1], [2]], "function=FILE:counted"),
        (["prompt", "words", "answer"], [[1, ""], [2, ""]], 'functions={"FILE:counted" = 0.5, "FILE:short" = 0.5}'),
    ],
)
def test_a_reward_that_takes_no_gold_answer_needs_none(tmp_path, columns, cells, option):
    file = tmp_path / "goldless.py"
    file.write_text(REWARDS)
    rows = [[f"{n}, {n}", *rest] for n in range(20) for rest in cells]
    status, out = init(
        tmp_path, table(tmp_path / "rows.csv", columns, rows), f"--verifier.{option}".replace("FILE", str(file))
    )
    assert status == 0
    config = load_config(out)
    prompts = prepared(config)
    assert [prompt.answer for prompt in prompts.train + prompts.heldout] == [""] * len(rows)
    assert {prompt.text for prompt in prompts.train}.isdisjoint(prompt.text for prompt in prompts.heldout)
    assert (check_rows(config).refused, content.data(config).result, content.prompt(config).result) == ([], "ok", "ok")
    assert judge(config.verifier, VerifyItem(answer="", response="Hi", columns=prompts.train[0].columns)).reward == 1


def test_a_column_that_the_reward_takes_or_a_key_names_must_be_there(tmp_path):
    file, data = tmp_path / "goldless.py", tmp_path / "rows.jsonl"
    file.write_text(REWARDS)
    data.write_text(json.dumps([{"prompt": str(n)} for n in range(20)]))
    _, out = init(tmp_path, data, f"--verifier.function={file}:short")
    for override in (f"verifier.function={file}:equal", "data.answer_column=gold"):
        with pytest.raises(DataError, match="has no column"):
            check_rows(load_config(out, [override]))


@pytest.mark.parametrize("option", ["function=FILE:brief", 'functions={"FILE:brief" = 1.0, "FILE:short" = 1.0}'])
def test_the_decisions_are_a_function_that_writes_and_prints_nothing(tmp_path, monkeypatch, capsys, option):
    monkeypatch.chdir(tmp_path)
    file, data = tmp_path / "goldless.py", tmp_path / "rows.jsonl"
    file.write_text(REWARDS)
    data.write_text(json.dumps([{"prompt": [{"role": "user", "content": str(n)}], "id": n} for n in range(20)]))
    config = decide(str(MODEL), str(data), [f"verifier.{option}".replace("FILE", str(file))]).config()
    assert (check_rows(config).rows, check_rows(config).refused) == (20, [])
    assert (capsys.readouterr().out, list(tmp_path.glob("*.toml"))) == ("", [])
