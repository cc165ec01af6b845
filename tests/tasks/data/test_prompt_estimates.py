"""Features from the data into a run, and its estimates out again: `gvm-stream prompts`, the report, the next run."""

import json
import re
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
from rich.console import Console

from examples.arithmetic.model import build_tokenizer
from gvm_stream.allocator.monitoring.census import Census
from gvm_stream.broker.history.rejected import RejectedAnswers
from gvm_stream.broker.resume.allowed_changes import SPOOL
from gvm_stream.broker.resume.recovery import initial_state
from gvm_stream.broker.storage.sqlite_spool import SqliteSpool
from gvm_stream.commands import cli
from gvm_stream.commands.doctor import content
from gvm_stream.config.file import load_config
from gvm_stream.errors import GvmStreamError
from gvm_stream.runner.display import top_view
from gvm_stream.runner.display.allocation import summary_rows
from gvm_stream.runner.display.report.census import census_charts
from gvm_stream.runner.display.report.conclusions import allocation_helps
from gvm_stream.tasks.data.prepare import prepare_prompts
from tests.support import forks, wire_samples
from tests.support.stream_processes import ROOT, free_address

MAIN_JOB = ROOT / "examples" / "arithmetic.toml"
WRONG = {"1+2+3=": "6", "4+1+2=": "7"}
"""Prompts that the model solves, with their true answers. Their gold answer is 77."""


def begin(*overrides: str):
    config = load_config(MAIN_JOB, list(overrides))
    prompts = prepare_prompts(config.data, build_tokenizer(), end_tokens=(3,))
    return prompts.train, initial_state(config, prompts).allocator


@pytest.fixture(scope="module")
def run(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("estimates")
    rows = (ROOT / "examples" / "arithmetic" / "train.jsonl").read_text().splitlines()[:60]
    rows += [json.dumps({"prompt": prompt, "answer": "77"}) for prompt in WRONG]
    (folder / "train.jsonl").write_text("\n".join(rows))
    settings = [
        f"--run.dir={folder / 'run'}",
        f"--data.train={folder / 'train.jsonl'}",
        '--data.label_columns=["level"]',
    ]
    settings += [f"--stream.address={free_address()}", "--metrics.port=0", "--run.steps=20", "--eval.prompts=4"]
    settings += ["--allocation.prompts_per_step=16", "--allocation.rollouts_per_prompt=3", "--learner.mini_batches=1"]
    settings += ["--allocation.shadow_uniform=0.4"]
    forks.output("-m", "gvm_stream", "run", MAIN_JOB, "--plain", *settings)
    return folder / "run"


@pytest.mark.stream
def test_the_list_shows_wrong_golds_and_the_next_run_starts_from_it(run, tmp_path, capsys) -> None:
    with closing(SqliteSpool(run / SPOOL)):  # as a run that continues holds it
        assert cli.main(["prompts", str(run), "--json"]) == 0
    (listed := tmp_path / "prompts.jsonl").write_text(capsys.readouterr().out)
    rows = {row["prompt"]: row for row in map(json.loads, listed.read_text().splitlines())}
    assert {prompt: rows[prompt]["rejected_answer"] for prompt in WRONG} == WRONG
    assert sum(row["visits"] for row in rows.values()) == 20 * 16
    assert cli.main(["prompts", str(run), "--number=62"]) == 0
    assert re.search(r"0 of \d+ +\d+ +77 +6 \(\d+x\) +1\+2\+3= +stopped after", capsys.readouterr().out)

    mended = (run.parent / "train.jsonl").read_text().replace('"1+2+3=", "answer": "77"', '"1+2+3=", "answer": "6"')
    (tmp_path / "mended.jsonl").write_text("\n".join(reversed(mended.splitlines())))
    prompts, allocator = begin(f"--data.train={tmp_path / 'mended.jsonl'}", f"--data.estimates={listed}")
    expected = {prompt: row["pass_rate"] for prompt, row in rows.items()} | {"1+2+3=": 0.5}
    assert {p.text: allocator.explain(p.id).acceptance for p in prompts} == pytest.approx(expected, abs=0.021)

    for records in (run, listed):
        assert cli.main(["simulate", f"--records={records}", "--policies=elimination", "--seeds=2", "--json"]) == 0
        assert json.loads(capsys.readouterr().out.splitlines()[1])["signal_over_uniform"]["32"] > 1.1


@pytest.mark.stream
def test_the_report_has_the_rollouts_and_accuracies_of_the_labels(run) -> None:
    rows = json.loads((run / "report.json").read_text())["allocation"]["categories"].values()
    assert sum(row["prompt_share"] for row in rows) == pytest.approx(60 / 62)
    assert 0.9 < sum(row["rollout_share"] for row in rows) < 1
    assert any(row["accuracy"] is not None for row in rows)


@pytest.mark.stream
def test_report_and_top_show_what_the_policy_does(run) -> None:
    report, page = json.loads((run / "report.json").read_text()), (run / "report.html").read_text()
    for title in ("Prompts", "Calibration", "Tokens not spent", "Variance at the same cost"):
        assert f'role="img" aria-label="{title}"' in page
    assert "times the reward variance" in allocation_helps(report).text
    census = msgspec.convert(report["history"]["steps"][-1]["census"], Census)
    assert sum(census.prompts.values()) == 62

    view, console = top_view.TopView("here"), Console(width=80, height=24, record=True)
    view.saw(msgspec.structs.replace(wire_samples.SAMPLES["status"], census=census), 0)
    console.print(top_view.picture(view, 0, 80, 24))
    screen = console.export_text()
    assert len(screen.splitlines()) == 24
    assert f"{census.prompts['hopeless']} hopeless" in screen
    assert f"variance {census.variance / census.variance_target:.2f} of its target" in screen

    report["allocation"] |= {"policy": "cochran", "selects_prompts": False, "gain_measure": "variance"}
    report["allocation"]["by_acceptance"] = [{"visits": 99, "rollouts": 99}]
    report["config"]["allocation"]["rollouts_per_prompt"] = 1
    assert allocation_helps(report).answer == "Nothing to compare"


@pytest.mark.stream
@pytest.mark.parametrize(
    ("strengths", "options", "words"),
    [
        ((0.0, 0.5), {}, "curriculum at 25% strength on average;"),
        ((0.0, 0.0), {}, "no curriculum, since no gain was predicted;"),
        ((None, None), {"curriculum": 0}, "no curriculum;"),
    ],
)
def test_summary_and_report_say_how_strongly_the_run_selected(run, strengths, options, words) -> None:
    report = json.loads((run / "report.json").read_text())
    report["config"]["allocation"]["options"] = options
    for row in report["history"]["steps"]:
        assert 0 <= row["census"]["curriculum_strength"] <= 1
        row["census"]["curriculum_strength"] = strengths[row["step"] % 2]
    assert dict(summary_rows(report))["selection"].startswith(words)
    assert ("Curriculum strength" in [chart.title for chart in census_charts(report)]) == any(strengths)


@pytest.mark.stream
@pytest.mark.parametrize(("share", "shown"), [(0.0, "0%"), (0.466, "47%")])
def test_a_run_that_selects_nothing_gives_its_share_of_groups_without_a_signal(run, share, shown) -> None:
    report = json.loads((run / "report.json").read_text()) | {"zero_signal_share": share}
    assert "no signal" not in dict(summary_rows(report))
    report["allocation"]["selects_prompts"] = False
    assert dict(summary_rows(report))["no signal"].startswith(f"in {shown} of the groups")


def test_a_frequent_answer_is_found_among_many_rare_ones() -> None:
    rejected = RejectedAnswers()
    for i in range(300):
        rejected.observe("p", "42" if i % 3 == 2 else f"rare {i}")
    assert rejected.most_frequent("p") == ("42", 100)
    assert len(rejected.counts["p"]) == 4


COLUMNS = ('--data.label_columns=["task"]', "--data.vector_column=v", "--data.pass_rate_column=rate")


def test_features_are_read_as_a_spreadsheet_writes_them(tmp_path) -> None:
    (file := tmp_path / "t.csv").write_text("prompt;answer;task;v;rate\na;1; x ;[1, 2];0,25\nb;1;;;75%\nc;1;3;[3,4];\n")
    prompts, allocator = begin(f"--data.train={file}", *COLUMNS)
    assert [(p.labels, len(p.vector)) for p in prompts] == [(("x",), 8), ((None,), 0), (("3",), 8)]
    assert [allocator.explain(p.id).acceptance for p in prompts] == pytest.approx([0.25, 0.75, 0.5])


@pytest.mark.parametrize(
    ("cells", "override", "message"),
    [
        ({"rate": 25}, "", "data.pass_rate_column names 'rate', which is 25 in train-2"),
        ({"v": [1, float("nan")]}, "", "data.vector_column names 'v', which is [1, nan] in train-2"),
        ({"v": [1]}, "", "2 numbers in train-1 and 1 numbers in train-2"),
        ({"task": ["a"]}, "", "data.label_columns names 'task', which is ['a'] in train-2"),
        ({}, '--data.label_columns=["tsak"]', "names 'tsak', a column that none of the 2 training rows has"),
        ({}, "--data.estimates=nowhere", "data.estimates = 'nowhere' cannot be read"),
        ({}, "--allocation.policy=uniform", 'data.label_columns = ["task"] has no effect on plain counts'),
    ],
)
def test_bad_features_are_refused_by_key_and_row(cells, override, message, tmp_path, capsys) -> None:
    good = {"prompt": "a", "answer": "1", "task": "x", "v": [1, 2], "rate": 0.5}
    (file := tmp_path / "t.jsonl").write_text(f"{json.dumps(good)}\n{json.dumps(good | {'prompt': 'b'} | cells)}")
    overrides = [f"--data.train={file}", *COLUMNS, *filter(None, [override])]
    with pytest.raises(GvmStreamError, match=re.escape(message)):
        begin(*overrides)
    assert cli.main(["verify", "check", str(MAIN_JOB), *overrides]) == 2
    assert message in capsys.readouterr().err
    if "policy" not in override:
        assert message in content.data(load_config(MAIN_JOB, overrides)).found
