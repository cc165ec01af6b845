"""Every pair of settings completes a full run, or is refused before a process starts."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from itertools import combinations

import pytest

from gvm_stream.commands import cli
from tests.support.effort import few
from tests.support.matrix.full_run import full_run
from tests.support.matrix.rows import ADAPTERS, EPISODES, EXTRA, FACTORS, IMAGES, Row, table, write_config
from tests.support.matrix.short_run import distinct, short_config, train_resume_reload
from tests.support.matrix.tables import PAGE, with_tables

pytestmark = pytest.mark.filterwarnings(
    "ignore:torch.distributed is disabled, unavailable or uninitialized",
    "ignore:Found unexpected adapter keys",
    "ignore:`torch.jit.script_method` is deprecated",  # this and the next come from torch's compiler
    "ignore:The .grad attribute of a Tensor that is not a leaf",
)
LIVING, REFUSED = table()
SHORT = [
    row for row in LIVING if (row.extra, row.dtype) != ("auto_lr", "bfloat16") and row.extra not in ("pace", "keep")
]
"""In the four updates of a short run, a measured rate trains less than bfloat16 rounds. The rows of `pace` and `keep`
need a full run: they save other checkpoints, and the weights of the first end with the learner."""
AT_ONCE = 2


def test_the_table_has_every_pair_and_is_that_of_the_docs():
    pairs = set().union(*(row.pairs for row in LIVING + REFUSED if row not in EXTRA + ADAPTERS + IMAGES + EPISODES))
    assert len(pairs) == sum(len(one) * len(other) for one, other in combinations(FACTORS.values(), 2))
    assert with_tables(PAGE.read_text(), dict.fromkeys(LIVING, True)) == PAGE.read_text(), "run `make test-matrix`"


@pytest.mark.parametrize("row", REFUSED, ids=str)
def test_config_doctor_and_run_refuse_a_row_with_the_same_sentence(row, tmp_path, capsys):
    file = str(write_config(row, tmp_path))
    capsys.readouterr()
    assert cli.main(["config", file]) == 2
    (sentence,) = capsys.readouterr().err.splitlines()
    assert row.refusal in sentence
    assert cli.main(["run", file]) == 2
    assert capsys.readouterr().err.splitlines() == [sentence]
    assert not (tmp_path / "run").exists()
    assert cli.main(["doctor", "--config", file])
    assert sentence.removeprefix("error: ") in "".join(capsys.readouterr())


@pytest.mark.parametrize("row", few(SHORT, distinct([row for row in SHORT if row.extra != "compile"])), ids=str)
def test_train_resume_reload(row, tmp_path):
    train_resume_reload(row, tmp_path, short_config(row, tmp_path))


@pytest.mark.vllm
@pytest.mark.parametrize(
    "row",
    [
        Row("gpt-oss", "float32", "vllm", "lora", 2, teacher="teacher", policy="elimination", extra="prefix"),
        pytest.param(Row("Qwen3-Next", "bfloat16", ranks=2, optimizer="muon", reward="shaped"), marks=pytest.mark.long),
    ],
    ids=str,
)
def test_full_run_of_some_rows(row, tmp_path):
    full_run(row, tmp_path)


@pytest.fixture(scope="module")
def runs(request, tmp_path_factory):
    """The runs of the selected rows, a few at a time. If these are all rows, their outcomes go into the docs."""
    rows = [item.callspec.params["row"] for item in request.session.items if "runs" in item.fixturenames]
    pool = ThreadPoolExecutor(AT_ONCE)
    futures = {row: pool.submit(full_run, row, tmp_path_factory.mktemp(str(row))) for row in rows}
    yield futures
    pool.shutdown(cancel_futures=True)
    if rows == LIVING and not any(future.cancelled() for future in futures.values()):
        PAGE.write_text(with_tables(PAGE.read_text(), {row: not run.exception() for row, run in futures.items()}))


@pytest.mark.matrix
@pytest.mark.timeout(1200)
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("row", LIVING, ids=str)
def test_full_run_of_a_row(row, runs):
    runs[row].result()
