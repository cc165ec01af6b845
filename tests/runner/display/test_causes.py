"""Runs with one known cause each: the summary and the report's first screen name it, and no other."""

from __future__ import annotations

import re

import pytest

from gvm_stream.broker.history.verdict import verdict_of
from gvm_stream.config import VerifierSection
from gvm_stream.runner.display.causes import DIAGNOSED, causes
from gvm_stream.runner.display.report.answers import answers
from gvm_stream.runner.display.report.conclusions import bottleneck
from gvm_stream.runner.display.report.page import render
from gvm_stream.runner.display.summary import summary
from gvm_stream.verify.reward.guess_notice import guess_notice
from tests.support import ROOT, report_samples
from tests.support.simulation.causes import PROMPTS, TWO_PARTS, Job, report_of

GAIN = 0.015
SCORED = {"verifier.overlong.mode": "score"}
TOO_HIGH = "the learning rate is too high"
KNOWN = {
    "most responses cut off": (
        Job(truncated=0.7),
        "Give the responses room",
        "cut off at sampling.max_tokens = 16",
    ),
    "all responses cut off": (Job(truncated=1), "Mend what stopped", "nearly all responses are truncated"),
    "dead part": (Job(pass_rate=0.004, keys=TWO_PARTS), "Find out why routing", "routing is hardly ever earned"),
    "too hard": (Job(pass_rate=0.02), "Check the reward, or take easier", "take easier prompts"),
    "solved": (Job(pass_rate=0.985), "Check the reward, or take harder", "take harder prompts"),
    "constant": (Job(constant=0.7, keys={"run.steps": 5}), "Mend the reward", "every response gets the same reward"),
    "low rate": (Job(update_kl=1e-9, keys={"learner.lr": 1e-7}), "Raise the learning rate", "hardly move the policy"),
    "high rate": (Job(lr_warning=TOO_HIGH, keys={"learner.lr": 0.01}), "Lower the learning rate", TOO_HIGH),
    "wrong golds": (Job(pass_rate=0.7, wrong_golds=PROMPTS // 3), "Check the gold answers", "keeps giving one answer"),
    "reward raises": (Job(errors=0.5), "Mend the errors", "ValueError: no number"),
    "no verdicts": (Job(no_verdict=0.15), "Mend the errors", "the judge does not answer"),
    "noisy": (Job(noise=0.4), "Make the reward repeatable", "the same response got another reward"),
    "too few batches": (Job(gain=0.001, keys={"run.steps": 4}), "Train for longer", "the run has had 4"),
    "small evaluation": (Job(keys={"eval.prompts": 16}), "Evaluate on more prompts", "raise eval.prompts"),
}
SOUND = {
    "plain": Job(gain=GAIN),
    "two parts": Job(gain=GAIN, keys=TWO_PARTS),
    "hard at first": Job(pass_rate=0.01, gain=GAIN),
    "a few cut off": Job(gain=GAIN, truncated=0.1),
    "cut off and scored": Job(gain=2 * GAIN, truncated=0.5, keys=SCORED),
    "a few habits": Job(gain=GAIN, wrong_golds=3),
}


def labels(report) -> list[str]:
    return [cause.label for cause in causes(report, verdict_of(report))]


def documented_labels() -> set[str]:
    section = (ROOT / "docs" / "operating.md").read_text().split("### Why a run does not learn")[1].split("###")[0]
    return {label for cell in re.findall(r"(?m)^\| (.+?) \|", section) for label in cell.split(", ")}


def summary_text(report, folder) -> str:
    return " ".join(" ".join(summary(report, folder)).split())


@pytest.mark.parametrize(("job", "remedy", "seen"), KNOWN.values(), ids=KNOWN)
def test_the_one_cause_is_named_on_the_first_screen_and_in_the_summary(job, remedy, seen, tmp_path):
    report = report_of(job, tmp_path)
    change = answers(report)[-1]
    assert change.answer.startswith(remedy)
    assert seen in (change.text or change.points[0])
    assert seen in summary_text(report, tmp_path)
    assert len(labels(report)) <= 1
    assert set(labels(report)) <= documented_labels()
    assert "--resume" not in summary_text(report, tmp_path)


def test_the_manual_has_the_label_of_every_diagnosis():
    assert {label for label, _ in DIAGNOSED.values()} <= documented_labels()


@pytest.mark.parametrize("job", SOUND.values(), ids=SOUND)
def test_a_sound_run_is_accused_of_nothing(job, tmp_path):
    report = report_of(job, tmp_path)
    assert labels(report) == []
    assert answers(report)[-1].answer == "Nothing needs to change"
    assert "wrong" not in summary_text(report, tmp_path) + str(answers(report))


def test_an_interrupted_run_names_its_causes_and_the_way_to_a_verdict(tmp_path):
    job = Job(pass_rate=0.01, truncated=0.73, keys=TWO_PARTS | SCORED, stop_at=4)
    report = report_of(job, tmp_path)
    assert labels(report) == ["truncated", "dead reward part"]
    assert f"A resume with run.steps = {report['steps']} " in summary_text(report, tmp_path)


def test_a_stop_and_a_resume_are_no_faults_but_a_crash_is(tmp_path):
    report = report_of(Job(keys={"run.steps": 6}, stop_at=3, resumes=True), tmp_path)
    assert (report["resumes"], report["faults"]["allocator_restarts"]) == (1, 1)
    assert '<h2>Faults on the way</h2> <span class="note">none</span>' in render(report, "a run")
    report["faults"]["allocator_restarts"] = 2
    assert "<td>allocator restarts</td><td>1</td>" in render(report, "a run")


@pytest.mark.parametrize("producers", [1, 2])
def test_fewer_producers_are_advised_only_of_several(producers):
    report = report_samples.report() | {"learner_wait_share": 0.01}
    report["config"]["run"]["producers"] = producers
    assert ("Fewer producers" in bottleneck(report).advice) == (producers > 1)


@pytest.mark.parametrize(
    ("settings", "notice"),
    [
        ({"functions": {"r.py:routing": 1, "r.py:brevity": 0.3}}, "any of routing, brevity may mean success"),
        ({"functions": {"r.py:accuracy": 1, "r.py:brevity": 0.3}}, "if accuracy gives graded values"),
        ({"functions": {"r.py:routing": 1, "r.py:brevity": 0.3}, "success": "routing"}, ""),
        ({"functions": {"r.py:brevity": 0.3}, "weights": {"exact": 1}}, ""),
        ({}, ""),
    ],
)
def test_a_guess_of_success_is_told_from_the_settings(settings, notice):
    assert guess_notice(VerifierSection(**settings)).partition(", s")[0] == notice
