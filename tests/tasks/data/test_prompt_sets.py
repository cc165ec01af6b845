"""Several sets of training prompts with shares, and several held-out sets with an accuracy each."""

from __future__ import annotations

import json
import math
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gvm_stream.allocator.account import TokenAccount
from gvm_stream.allocator.prompts import Prompts
from gvm_stream.allocator.types import Scored
from gvm_stream.broker.evaluation.heldout_rounds import Evaluation
from gvm_stream.broker.history.record import Record
from gvm_stream.broker.history.rows import EvalRow
from gvm_stream.broker.run_state import RunState
from gvm_stream.config import Config
from gvm_stream.config.file import load_config
from gvm_stream.errors import ConfigError, DataError
from gvm_stream.runner.display.report.page import render
from gvm_stream.stream.metrics import Metrics
from gvm_stream.tasks.data.prepare import prepare_prompts
from gvm_stream.tasks.data.prompts import PromptSet, measured, set_of
from tests.support.characters import SYSTEM, character_tokenizer, characters, ids
from tests.support.report_samples import report, step_row

CONFIG = """
[model]
path = "m"
[data.train_sets.sums]
path = "sums.csv"
prompt_column = "question"
share = 3
[data.train_sets.more]
path = "more.jsonl"
verifier = "numeric"
system = "S"
share = 1
[data.heldout_sets.hard]
path = "hard.jsonl"
[data.heldout_sets.old-exam]
path = "exam.jsonl"
"""


def folder_with(path: Path, config: str = CONFIG) -> Path:
    def rows(name: str, *rows: tuple[str, str]) -> None:
        (path / name).write_text("".join(json.dumps({"prompt": p, "answer": a}) + "\n" for p, a in rows))

    (path / "sums.csv").write_text("question;answer\n1+1;2\n2+2;4\n9+9;18\n")
    rows("more.jsonl", ("1+1", "2"), ("3+3", "6"), ("x", "no number"))
    rows("hard.jsonl", ("9+9", "18"))
    rows("exam.jsonl", ("8+8", "16"), ("9+9", "18"))
    (path / "run.toml").write_text(config)
    return path / "run.toml"


def prepared(config: Config) -> PromptSet:
    return prepare_prompts(config.data, character_tokenizer(), end_tokens=(), verifier=config.verifier)


# --- reading ---


def test_every_set_is_read_with_its_own_keys(tmp_path: Path) -> None:
    found = prepared(load_config(folder_with(tmp_path)))
    assert [prompt.id for prompt in found.train] == ["train-sums-2", "train-sums-3", "train-more-2"]
    assert [prompt.id for prompt in found.heldout] == ["heldout-hard-1", "heldout-old-exam-1", "heldout-old-exam-2"]
    assert [set_of(prompt.id) for prompt in found.heldout] == ["hard", "old-exam", "old-exam"]
    assert [prompt.verifier for prompt in found.train] == ["", "", "numeric"]
    assert ids(found.train[2])[:3] == [1, SYSTEM, *characters("S")]
    assert [(bad.split, bad.row, bad.problem) for bad in found.bad_rows] == [
        ("train-sums", 4, "heldout_in_train"),
        ("train-more", 1, "duplicate"),
        ("train-more", 3, "unreadable_gold"),
    ]


def test_without_heldout_sets_each_training_set_holds_some_out(tmp_path: Path) -> None:
    for name in ("a", "b"):
        rows = [{"prompt": f"{name}{i}", "answer": "1"} for i in range(200)]
        (tmp_path / f"{name}.jsonl").write_text("\n".join(map(json.dumps, rows)))
    config = tmp_path / "run.toml"
    config.write_text('model.path = "m"\n' + "".join(f'data.train_sets.{n}.path = "{n}.jsonl"\n' for n in "ab"))
    found = prepared(load_config(config))
    assert {set_of(prompt.id) for prompt in found.heldout} == {"a", "b"}
    assert len(found.train) + len(found.heldout) == 400


def test_so_many_prompts_are_measured_of_each_set(tmp_path: Path) -> None:
    prompts = prepared(load_config(folder_with(tmp_path)))
    assert [set_of(prompt.id) for prompt in measured(prompts, 1)] == ["hard", "old-exam"]
    assert measured(prompts, 9) == list(prompts.heldout)


@pytest.mark.parametrize(
    ("override", "words"),
    [
        ("data.train_sets.sums.share=-1", "data.train_sets.sums.share = -1 on the command line"),
        ("data.train_sets.sums.share=0", "data.train_sets.sums.share must be above 0, as other sets have a share"),
        ("data.train_sets.sums.shar=1", 'did you mean "data.train_sets.sums.share"?'),
        ("data.train_sets.sums.source=cvs", 'data.train_sets.sums.source = "cvs"'),
        ("data.train_sets.new.share=1", "data.train_sets.new.path is missing"),
        ("data.train_sets.a b.path=x", r'has the names \["sums", "more", "a b"\]'),
        ("data.train=x.jsonl", 'data.train = "x.jsonl" and data.train_sets exclude each other'),
        ("data.heldout=x.jsonl", 'data.heldout = "x.jsonl" and data.heldout_sets exclude each other'),
        ("data.source=reasoning_gym", "are incompatible with data.source"),
        ("allocation.policy=vade", "chooses the prompts itself"),
    ],
)
def test_a_wrong_set_is_named(override: str, words: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=words):
        load_config(folder_with(tmp_path), [override])


def test_a_set_without_usable_rows_or_with_another_column_is_named(tmp_path: Path) -> None:
    config = load_config(folder_with(tmp_path))
    (tmp_path / "more.jsonl").write_text('{"prompt": "", "answer": "1"}\n')
    with pytest.raises(DataError, match=r"more.jsonl' has no usable training row: .*empty_prompt"):
        prepared(config)
    (tmp_path / "more.jsonl").write_text('{"task": "a", "answer": "1"}\n')
    with pytest.raises(DataError, match=r"^data.train_sets.more = .*set data.train_sets.more.prompt_column to"):
        prepared(config)


# --- shares ---


def drawn(frequencies: list[tuple[int, float]], batches: int, size: int, seed: int = 0) -> list[list[int]]:
    prompts = Prompts(seed, lambda count: None, lambda position: None)
    for n, (count, frequency) in enumerate(frequencies):
        prompts.add([f"{n}-{i}" for i in range(count)], frequency)
    return [prompts.next(size, 0, lambda position: False) for _ in range(batches)]


@given(st.integers(0, 9), st.floats(0.1, 8), st.integers(20, 60))
def test_prompts_are_visited_in_proportion_to_their_frequency(seed: int, frequency: float, count: int) -> None:
    batches = drawn([(40, 1.0), (count, frequency)], batches=60, size=8, seed=seed)
    assert all(len(set(batch)) == 8 for batch in batches)
    visits = Counter(position for batch in batches for position in batch)
    rare = [visits[position] for position in range(40)]
    often = [visits[position] for position in range(40, 40 + count)]
    assert max(rare) - min(rare) <= 1 + 1  # a window that has begun, and one that has not ended
    assert max(often) - min(often) <= 1 + 1
    expected = 480 * count * frequency / (40 + count * frequency)
    assert sum(often) == pytest.approx(expected, abs=0.5 * count + 20)


def test_the_rare_prompts_fill_a_batch_that_is_larger_than_the_others() -> None:
    (batch,) = drawn([(2, 1e6), (900, 1e-6)], batches=1, size=500)
    assert len(set(batch)) == 500
    assert {0, 1} <= set(batch)


def test_a_prompt_that_was_away_does_not_make_up_for_what_it_missed() -> None:
    prompts = Prompts(0, lambda count: None, lambda position: None)
    prompts.add(["a", "b", "c", "d"], 2.0)
    prompts.retire(0, 0)
    for _ in range(100):
        assert 0 not in prompts.next(1, 0, lambda position: False)
    prompts.retired.clear()
    after = [prompts.next(1, 0, lambda position: False)[0] for _ in range(40)]
    assert after.count(0) <= 12


def test_the_order_continues_after_a_restart() -> None:
    def made() -> Prompts:
        prompts = Prompts(3, lambda count: None, lambda position: None)
        prompts.add([f"a{i}" for i in range(30)], 0.5)
        prompts.add([f"b{i}" for i in range(9)], 2.0)
        return prompts

    def step(prompts: Prompts) -> list[int]:
        return prompts.next(7, 0, lambda position: False)

    first, second = made(), made()
    for _ in range(5):
        step(first)
    second.load_state_dict(first.state_dict())
    assert [step(first) for _ in range(20)] == [step(second) for _ in range(20)]


@pytest.mark.parametrize("frequency", [0.0, -1.0, math.inf, math.nan])
def test_a_frequency_must_be_a_number_above_0(frequency: float) -> None:
    with pytest.raises(ValueError, match="must be a finite number above 0"):
        drawn([(1, frequency)], 1, 1)


def test_a_run_samples_its_sets_by_their_shares(tmp_path: Path) -> None:
    config = load_config(folder_with(tmp_path), ["allocation.prompts_per_step=8", "allocation.max_lag=0"])
    train = [f"train-sums-{i}" for i in range(300)] + [f"train-more-{i}" for i in range(500)]
    prompts = RunState(config, train, []).allocator.prompts
    visited = [prompts.ids[p] for _ in range(100) for p in prompts.next(8, 0, lambda position: False)]
    assert np.mean([set_of(prompt) == "sums" for prompt in visited]) == pytest.approx(0.75, abs=0.02)


# --- accuracy ---


def evaluated(rewards: dict[str, list[float]], step: int = 0) -> EvalRow:
    e = Evaluation(list(rewards), TokenAccount(), 1)
    e.schedule(step, 0, len(next(iter(rewards.values()))))
    left, finished = {prompt: list(found) for prompt, found in rewards.items()}, None
    for item in e.ask(99, 0):
        outcome = Scored(reward=left[item.prompt].pop(), tokens=1, seconds=1.0, oldest_version=0)
        _, finished = e.tell(item.rollout_id, item.attempt, outcome)
    assert finished is not None
    return Record().evaluated(finished, 1.0, TokenAccount())


TWO_SETS = {"heldout-a-1": [1.0, 1.0], "heldout-a-2": [0.0, 1.0], "heldout-b-1": [0.0, 0.0]}


def test_each_heldout_set_has_its_accuracy_and_pass_at_k_with_errors() -> None:
    row = evaluated(TWO_SETS)
    assert row.accuracy == 0.5
    a, b = row.sets["a"], row.sets["b"]
    assert (a.accuracy, a.samples, a.pass_at_k) == (0.75, 4, {"1": 0.75, "2": 1.0})
    assert a.standard_error == pytest.approx(0.25 / math.sqrt(2))  # two prompts, at 1 and 0.5
    assert a.pass_at_k_errors == pytest.approx({"1": 0.25 / math.sqrt(2), "2": 0})
    assert (b.accuracy, b.pass_at_k) == (0.0, {"1": 0.0, "2": 0.0})
    assert evaluated({"heldout-1": [1.0]}).sets == {}


def test_the_report_draws_a_curve_for_each_set() -> None:
    rows = [evaluated(TWO_SETS, step) for step in (0, 10)]
    page = render(report(Record(steps=[step_row(step) for step in range(20)], evaluations=rows)), "run")
    assert "all, a, b over tokens" in page
    assert "Held-out pass@k: a" in page
    assert "Held-out pass@k: b" in page


def test_metrics_have_a_series_for_each_set() -> None:
    metrics = Metrics("allocator")
    name = "gvm_heldout_set_accuracy"
    assert not [s for family in metrics.collect() if family.name == name for s in family.samples]
    metrics.name_labels(name, ["a", "b"])
    metrics.set(name, 0.5, "a")
    samples: list[Any] = [s for family in metrics.collect() if family.name == name for s in family.samples]
    assert next((s.labels, s.value) for s in samples) == ({"set": "a"}, 0.5)
    assert math.isnan(samples[1].value)
    with pytest.raises(KeyError):
        metrics.set(name, 0.5, "c")
