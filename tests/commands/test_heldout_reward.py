"""Runs without successes go by their held-out reward."""

import json
import math
import re

import pytest

from gvm_stream.broker.evaluation.heldout_rounds import EvalRound
from gvm_stream.broker.history.record import Record
from gvm_stream.broker.history.rows import EvalRow
from gvm_stream.broker.history.verdict import RunFinding, verdict_of
from gvm_stream.commands.cli import main
from gvm_stream.commands.watch.directory import result_of
from gvm_stream.runner.display import terminal
from gvm_stream.runner.display.progress import Progress
from gvm_stream.runner.display.report.page import render
from gvm_stream.stream.report.heldout_scores import measure_of
from gvm_stream.verify.reward.history import GUESSED, RewardHistory
from tests.support.report_samples import CONFIG, report
from tests.support.status_samples import status


def history(rewards=(-9, -6, -3), accuracies=(0, 0, 0), *, guessed=False, error=0.5, tokens=1000):
    rows = [
        EvalRow(15 * i, i, accuracy, 0, 80, i, tokens * i, 0, reward=reward, reward_standard_error=error)
        for i, (reward, accuracy) in enumerate(zip(rewards, accuracies, strict=True))
    ]
    return Record(evaluations=rows, rewards=RewardHistory(guessed=guessed))


def stored(folder, record, lr=1e-6):
    content = report(record)
    content["config"]["learner"]["lr"] = lr
    folder.mkdir()
    (folder / "report.json").write_text(json.dumps(content))
    return folder


@pytest.mark.parametrize("samples", [1, 8])
def test_equal_samples_of_a_prompt_do_not_narrow_the_interval(samples):
    found = EvalRound(0, 0, 0, 0, [], [1, 2, 3] * samples, ["a", "b", "c"] * samples)
    assert found.reward_standard_error == pytest.approx(1 / math.sqrt(3))
    assert EvalRound(0, 0, 0, 0, [], [1, 2], ["a", "a"]).reward_standard_error is None


@pytest.mark.parametrize(
    ("record", "measure", "best"),
    [
        (history((-9, -3, -6)), "reward", 15),
        (history((1, 3, 2), (0.1, 0.2, 0.3), guessed=True), "reward", 15),
        (history((1, 3, 2), (0.1, 0.2, 0.3)), "accuracy", 30),
        (history((0.1, 0.3, 0.2), (0.1, 0.3, 0.2), guessed=True), "accuracy", 15),
        (history((-9, -3, math.nan), (0, 0, math.nan)), "reward", 15),
    ],
)
def test_the_report_and_the_best_model_have_one_measure(record, measure, best):
    assert (record.measure, measure_of(report(record)), record.best().best) == (measure, measure, best)


@pytest.mark.parametrize(
    ("last", "answer"), [(-7.6, RunFinding.IMPROVED), (-7.7, RunFinding.UNCHANGED), (-10.4, RunFinding.WORSE)]
)
def test_the_reward_must_change_by_more_than_its_interval(last, answer):
    verdict = verdict_of(report(history((-9, -9, last))))
    assert verdict.finding == answer
    assert re.match(f"held-out reward (went|fell) from -9.000 to {last:.3f}", verdict.evidence)


@pytest.mark.parametrize("rewards", [(0.5, 0.5, 0.5 + 1e-15), (0, 0, 0)])
def test_ranks_alone_cannot_show_progress(rewards):
    verdict = verdict_of(report(history(rewards, error=0)))
    assert verdict.finding == RunFinding.UNKNOWN
    assert "data.heldout_sets" in verdict.advice


def test_an_older_report_shows_its_reward_without_an_interval():
    old = report(history(accuracies=(0.1, 0.1, 0.1))) | {"diagnosis": GUESSED}
    del old["success_guessed"], old["heldout_reward_standard_error"]
    for row in old["history"]["evaluations"]:
        del row["reward_standard_error"]
    assert verdict_of(old).finding == RunFinding.UNKNOWN
    assert "from -9.000 to -3.000 at batch 30 (+6.000)." in render(old, "old")


@pytest.mark.parametrize("calls", [0, 1234])
def test_page_and_summary_have_the_reward_and_the_calls_of_a_judge(calls, tmp_path, capsys):
    content = report(history()) | {"judge": {"calls": calls, "tokens": 10 * calls}}
    assert content["heldout_reward_standard_error"] == [0.5, 0.5]
    Progress(CONFIG, tmp_path, plain=True).summary(content, tmp_path)
    summary, page = " ".join(capsys.readouterr().out.split()), render(content, "a")
    assert "held-out reward -9.000 before, -3.000 at batch 30" in summary
    assert "Held-out reward by tokens" in page
    assert "-3 ± 0.98" in page
    assert ("judge 1,234 calls, 12,340 tokens" in summary) == ("judge calls" in page) == bool(calls)


def test_the_status_has_the_reward_during_and_after_a_run(tmp_path):
    assert terminal.line(status(reward=((0, -9.0),)), terminal.Rates()).endswith("held-out reward -9.000 at batch 0")
    assert result_of(stored(tmp_path / "a", history())).reward == [(0, -9), (15, -6), (30, -3)]


@pytest.mark.parametrize(("options", "target"), [([], -3.6), (["--reward", "-6"], -6)])
def test_runs_are_compared_by_the_cost_of_a_reward(options, target, tmp_path, capsys):
    runs = stored(tmp_path / "a", history()), stored(tmp_path / "b", history(tokens=500), lr=1e-5)
    assert main(["compare", *map(str, runs), *options, "--html", str(tmp_path / "page")]) == 0
    for text in capsys.readouterr().out, (tmp_path / "page").read_text():
        assert f"To a held-out reward of {target}" in text
        assert "target reward, arm 1 needs 2.00 times" in text
        assert "ccuracy" not in text


@pytest.mark.parametrize(("options", "last"), [([], 0.5), (["--accuracy=0.5"], 0)])
def test_a_success_in_any_run_or_a_target_accuracy_compares_accuracies(options, last, tmp_path, capsys):
    runs = stored(tmp_path / "a", history()), stored(tmp_path / "b", history(accuracies=(0, 0, last)))
    assert main(["compare", *map(str, runs), *options, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["measure"] == "accuracy"
