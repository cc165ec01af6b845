"""The source of a prompt reaches the allocator of a run as a label, however the data gives it."""

import csv
import json
import random

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

from gvm_stream.broker.migrate.journal import as_written
from gvm_stream.broker.resume.recovery import initial_state
from gvm_stream.config.file import load_config
from gvm_stream.errors import DataError
from gvm_stream.tasks.data.features import outcomes_by_labels
from gvm_stream.tasks.data.prepare import load_tokenizer, prepare_prompts
from gvm_stream.tasks.data.prompts import Prompt, PromptSet
from tests.support import ROOT

SOURCES = ("algebra", "logic", "words")
TEMPLATES = ("1+2+3+4+", "9*8-7*6-", "5-5*0*2*")


def rows_of(source, /, count=60, first=0, template="", **columns):
    """The answer tells the test which source a row is from."""
    rng = random.Random(f"{source} {first}")
    numbers = range(first, first + count)
    return [
        {"prompt": f"{template}{rng.randrange(10**9)}=", "answer": f"{source + 1}{i:04}", **columns} for i in numbers
    ]


def write(path, rows):
    path.parent.mkdir(exist_ok=True)
    if path.suffix == ".parquet":
        parquet.write_table(pa.Table.from_pylist(rows), path)
    elif path.suffix == ".csv":
        with path.open("w", newline="") as file:
            csv.writer(file).writerows([rows[0], *(row.values() for row in rows)])
    else:
        path.write_text("\n".join(map(json.dumps, rows)))
    return path


def prepared(*settings):
    config = load_config(
        ROOT / "examples" / "arithmetic.toml", ['data.heldout=""', "data.heldout_share=0.2", *settings]
    )
    prompts = prepare_prompts(config.data, load_tokenizer(config.model.source), end_tokens=(1,))
    return prompts, initial_state(config, prompts).allocator.estimates.population.design


def labels_of_sources(prompts, design):
    """Return the names of the labels, after checking that each has a column of its own for each source."""
    sources, names = [prompt.answer[:-4] for prompt in prompts.train], []
    for columns in design.label_columns(np.arange(len(sources))):
        if (name := design.names[columns.max()]).startswith("labels["):
            assert len(set(zip(sources, columns, strict=True))) == len(set(sources)) == len(set(columns) - {0})
            names.append(name)
    return names


def first_evaluation(prompts):
    """Return the pass rate that the training prompts of each source start from, if only the first one is solved."""
    parts = outcomes_by_labels(prompts, [(one.id, one.answer[0] == "1", 3) for one in prompts.heldout])
    return {"".join({prompts.train[i].answer[0] for i in part.prompts}): part.acceptance for part in parts}


@pytest.mark.parametrize(
    ("source", "ending", "pattern"),
    [("jsonl", "jsonl", "*.jsonl"), ("csv", "csv", "*.csv"), ("parquet", "parquet", "*.parquet"), ("hub", "jsonl", "")],
)
def test_each_file_of_a_pattern_or_folder_is_a_source(source, ending, pattern, tmp_path):
    for i, name in enumerate(SOURCES):
        write(tmp_path / "data" / f"{name}.{ending}", rows_of(i))
    prompts, design = prepared(f"data.source={source}", f"data.train={tmp_path / 'data' / pattern}")
    assert labels_of_sources(prompts, design) == ["labels['column data file']"]
    assert all(one.labels == (f"{SOURCES[int(one.answer[0]) - 1]}.{ending}",) for one in prompts.train)
    assert first_evaluation(prompts) == {"1": 1, "2": 0, "3": 0}


@pytest.mark.parametrize("ending", ["jsonl", "parquet"])
def test_a_pattern_in_a_file_is_found_from_any_working_directory(ending, tmp_path):
    (project := tmp_path / "try [2]").mkdir()
    for i, name in enumerate(SOURCES):
        write(project / "data" / f"{name}.{ending}", rows_of(i))
    (project / "run.toml").write_text(f'[model]\npath = "m"\n[data]\ntrain = "data/*.{ending}"\n')
    pattern = load_config(project / "run.toml").data.train
    prompts, _ = prepared(f"data.source={ending}", f"data.train={pattern}")
    assert {one.labels for one in prompts.train} == {(f"{name}.{ending}",) for name in SOURCES}


@pytest.mark.parametrize("ending", ["jsonl", "csv", "parquet"])
def test_a_pattern_without_a_file_is_named_as_missing(ending, tmp_path):
    with pytest.raises(DataError, match=rf"\*\.{ending}.* does not exist"):
        prepared(f"data.source={ending}", f"data.train={tmp_path}/*.{ending}")


def test_the_shards_of_a_data_set_are_one_source(tmp_path):
    for i in range(3):
        write(tmp_path / f"train-0000{i}-of-00003.jsonl", rows_of(i))
    assert labels_of_sources(*prepared(f"data.train={tmp_path}/*.jsonl")) == []


def test_each_training_set_is_a_source(tmp_path):
    files = {
        name: write(tmp_path / f"{name}.jsonl", rows_of(i, template=TEMPLATES[i])) for i, name in enumerate(SOURCES)
    }
    sets = (f"data.train_sets.{name}.path={file}" for name, file in files.items())
    assert labels_of_sources(*prepared('data.train=""', *sets)) == ["labels['set']"]


@pytest.mark.parametrize(
    ("column", "cells", "count"),
    [
        ("source", lambda i: {"source": f"book {i}"}, 2),
        ("task", lambda i: {"task": i}, 250),
        ("extra_info.data_source", lambda i: {"extra_info": {"data_source": f"book {i}"}}, 3),
    ],
)
def test_a_column_names_the_source(column, cells, count, tmp_path):
    file = write(tmp_path / "rows.jsonl", [row for i in range(count) for row in rows_of(i, 16, **cells(i))])
    assert labels_of_sources(*prepared(f"data.train={file}")) == [f"labels['column {column}']"]


def test_a_template_names_the_source(tmp_path):
    file = write(tmp_path / "rows.jsonl", [row for i in range(3) for row in rows_of(i, template=TEMPLATES[i])])
    prompts, design = prepared(f"data.train={file}")
    assert labels_of_sources(prompts, design) == ["labels['column prompt begins']"]
    assert {one.labels for one in prompts.train} == {(template,) for template in TEMPLATES}
    assert first_evaluation(prompts) == {"1": 1, "2": 0, "3": 0}


def test_file_column_and_template_make_one_label_if_they_agree(tmp_path):
    for i, name in enumerate(SOURCES):
        write(tmp_path / f"{name}.jsonl", rows_of(i, template=TEMPLATES[i], dataset=name))
    assert labels_of_sources(*prepared(f"data.train={tmp_path}/*.jsonl")) == ["labels['column dataset']"]


def test_a_held_out_file_of_its_own_starts_the_columns_of_several_training_files(tmp_path):
    for part in range(2):
        write(tmp_path / "train" / f"{part}.jsonl", [r for i in range(3) for r in rows_of(i, 20, 20 * part, task=i)])
    heldout = write(tmp_path / "test.jsonl", [row for i in range(3) for row in rows_of(i, 5, 100, task=i)])
    prompts, _ = prepared(
        f"data.train={tmp_path}/train/*.jsonl", f"data.heldout={heldout}", "data.heldout_share=0.0625"
    )
    assert prompts.categories == ("task", "data file")
    assert first_evaluation(prompts) == {"1": 1, "2": 0, "3": 0}


def test_an_old_journal_is_replayed_without_the_labels_of_templates():
    tokens = (np.array([i % 2] * 8 + [10 + i], "<i4").tobytes() for i in range(40))
    train = tuple(Prompt(id=f"train-{i}", text="", tokens=one, answer="1") for i, one in enumerate(tokens))
    prompts = PromptSet(train=train, heldout=(), bad_rows=(), end_tokens=())
    state = initial_state(load_config(ROOT / "examples" / "arithmetic.toml"), prompts)
    design = state.allocator.estimates.population.design
    today = list(design.names)
    with as_written(state, None):
        assert [*design.names, "labels[beginning]", "labels[beginning]"] == today
