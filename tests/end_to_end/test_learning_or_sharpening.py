"""Summary, report, result and comparison tell a better model from a sharper one."""

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

from gvm_stream.api.train import _result
from gvm_stream.broker.history.verdict import RunFinding, verdict_of
from gvm_stream.commands.cli import main
from gvm_stream.config import EvalSection
from gvm_stream.runner.display.progress import Progress
from gvm_stream.runner.display.report.answers import learned
from gvm_stream.stream.report.heldout_scores import paired_change
from tests.support import scripted_peers as peers
from tests.support.plain import plain_settings


@pytest.fixture
def finished(monkeypatch):
    """Return the report of a run whose model solves so many of 50 prompts, before and after training."""
    usual = peers.prompt_set()
    heldout = tuple(replace(usual.heldout[0], id=f"heldout-{row}") for row in range(50))

    def run(sampled, greedy, *, prompts=50):
        monkeypatch.setattr(peers, "prompt_set", lambda *_: replace(usual, heldout=heldout[:prompts]))

        def finish(producer):
            order, version = next(iter(producer.orders.values()))
            solved = int(order.prompt.split("-")[1]) < (greedy if order.greedy else sampled)[version > 0]
            producer.report([peers.rollout_of(order, reward=float(solved), version=version)])

        monkeypatch.setattr(peers.Producer, "finish", finish)
        stage, _, _ = peers.ready(
            replace(peers.config(steps=2), eval=plain_settings(EvalSection, samples=2, greedy=True)), p=64
        )
        stage.play()
        return stage.report()

    return run


@pytest.mark.parametrize(
    ("sampled", "greedy", "answer"),
    [
        ((17, 31), (40, 39), RunFinding.ONLY_SAMPLED),
        ((17, 31), (25, 32), RunFinding.IMPROVED),  # unpaired errors would hide this rise
        ((5, 45), (40, 47), RunFinding.IMPROVED),
        ((17, 18), (25, 26), RunFinding.UNCHANGED),
        ((17, 16), (40, 20), RunFinding.WORSE),
        ((30, 10), (20, 40), RunFinding.ONLY_GREEDY),
    ],
)
def test_every_reader_gives_both_accuracies_and_says_if_only_the_sampled_one_rose(
    finished, sampled, greedy, answer, tmp_path, capsys
):
    report, sharper = finished(sampled, greedy), answer == RunFinding.ONLY_SAMPLED
    (tmp_path / "checkpoints" / "step-000002").mkdir(parents=True)
    (tmp_path / "report.json").write_bytes(msgspec.json.encode(report))
    result, figures = _result(tmp_path), [solved / 50 for solved in (*sampled, *greedy)]
    assert [
        result.accuracy_before,
        result.accuracy_after,
        result.greedy_accuracy_before,
        result.greedy_accuracy_after,
    ] == figures
    assert (result.only_sampled_rose, verdict_of(report).finding) == (sharper, answer)
    assert result.changes["greedy_accuracy"]["mean"] == pytest.approx(figures[3] - figures[2])
    assert report["heldout_samples"] == [[100, 100]] * 2
    intervals = ["{low:+.3f} to {high:+.3f}".format_map(change) for change in result.changes.values()]
    Progress(peers.config(), tmp_path, plain=True).summary(report, tmp_path)
    summary = capsys.readouterr().out
    assert summary.partition("\n\n")[2].partition(":")[0] == answer.value
    card = learned(verdict_of(report))
    assert card.answer == answer.value
    assert main(["status", str(tmp_path)]) == 0
    assert capsys.readouterr().out.splitlines()[1].startswith(f"{answer.value}:")
    assert main(["compare", str(tmp_path)]) == 0
    for text in (summary, capsys.readouterr().out, " ".join([card.text, *card.points])):
        assert all(part in " ".join(text.split()) for part in (*intervals, *(f"{one:.3f}" for one in figures)))
        assert ("sharpening" in text) == (sharper or sampled == (5, 45))


@pytest.mark.parametrize(
    ("sampled", "greedy", "entropy", "grouped", "answer"),
    [
        pytest.param((17, 38), (12, 12), 0.5, True, RunFinding.IMPROVED, id="reward for variety"),
        pytest.param((17, 38), (20, 5), 0.5, True, RunFinding.IMPROVED, id="variety at the cost of equal responses"),
        pytest.param((5, 38), (12, 12), 0.5, False, RunFinding.ONLY_SAMPLED, id="sampled passes greedy"),
        pytest.param((17, 31), (40, 39), 2.0, True, RunFinding.ONLY_SAMPLED, id="entropy rises"),
        pytest.param((17, 23), (30, 34), 0.5, False, RunFinding.ONLY_SAMPLED, id="greedy may have risen as much"),
    ],
)
def test_no_reader_claims_sharpening_against_the_figures(
    finished, sampled, greedy, entropy, grouped, answer, tmp_path, capsys
):
    report = finished(sampled, greedy) | {"judged_in_groups": grouped}
    for row, value in zip(report["history"]["steps"], (1.0, entropy), strict=True):
        row["stats"]["entropy"] = value
    (tmp_path / "checkpoints" / "step-000002").mkdir(parents=True)
    (tmp_path / "report.json").write_bytes(msgspec.json.encode(report))
    assert (verdict_of(report).finding, _result(tmp_path).only_sampled_rose) == (answer, answer != RunFinding.IMPROVED)
    Progress(peers.config(), tmp_path, plain=True).summary(report, tmp_path)
    assert main(["compare", str(tmp_path)]) == 0
    assert "sharpening" not in capsys.readouterr().out + verdict_of(report).text


@pytest.mark.parametrize(
    ("sampled", "greedy", "fall"),
    [
        ((17, 16), (40, 20), "greedy held-out accuracy fell from 0.800 to 0.400"),
        ((17, 31), (40, 20), "greedy held-out accuracy fell from 0.800 to 0.400"),
        ((40, 20), (40, 39), ": held-out accuracy fell from 0.800 to 0.400"),
        ((30, 10), (20, 40), ""),
        ((17, 16), (40, 39), ""),
    ],
)
def test_result_summary_and_log_say_if_the_model_got_worse(finished, sampled, greedy, fall, tmp_path, capsys, caplog):
    report = finished(sampled, greedy)
    (tmp_path / "checkpoints" / "step-000002").mkdir(parents=True)
    (tmp_path / "report.json").write_bytes(msgspec.json.encode(report))
    Progress(peers.config(), tmp_path, plain=True).summary(report, tmp_path)
    for text in (_result(tmp_path).harm, " ".join(capsys.readouterr().out.split()), caplog.text):
        assert fall in text
        assert ("The best model is the one that the run began with" in text) == bool(fall)
    assert (learned(verdict_of(report)).answer == "The model got worse") == bool(fall)
    assert main(["compare", str(tmp_path)]) == 0
    assert ("The model got worse" in capsys.readouterr().out) == bool(fall)


@pytest.mark.parametrize("solved", [(0, 3), (4, 0)])
def test_the_interval_of_a_change_in_accuracy_ends_at_one(finished, solved):
    for change in finished(solved, solved, prompts=4)["history"]["evaluations"][-1]["changes"].values():
        assert max(-change["low"], change["high"]) == 1


@pytest.mark.parametrize("grouped", [False, True])
def test_a_reward_of_zero_is_put_down_to_ranking_only_if_it_sees_groups(finished, grouped):
    assert ("rank" in verdict_of(finished((0, 0), (0, 0)) | {"judged_in_groups": grouped}).advice) == grouped


def test_a_single_held_out_prompt_gives_no_default_target(finished, tmp_path, capsys):
    (tmp_path / "report.json").write_bytes(msgspec.json.encode(finished((0, 1), (0, 1), prompts=1)))
    assert main(["compare", str(tmp_path)]) == 0
    assert "There is no target" in capsys.readouterr().out


@pytest.mark.parametrize("solved", [(0, 1), (1, 0)])
def test_a_single_held_out_prompt_gives_no_verdict(finished, solved):
    verdict = verdict_of(finished(solved, solved, prompts=1))
    assert verdict.finding is RunFinding.UNKNOWN
    assert "interval" not in verdict.evidence


@pytest.mark.parametrize("prompts", [4, 32, 300])
def test_the_paired_interval_covers_the_true_change(prompts):
    rng, covered = np.random.default_rng(0), []
    for _ in range(500):
        rates = rng.beta(0.3, 0.3, prompts)
        change = paired_change(*(dict(enumerate(rng.binomial(1, p).tolist())) for p in (rates, 0.2 + 0.8 * rates)))
        covered.append(change["low"] <= 0.1 <= change["high"])
    assert 0.93 <= np.mean(covered) <= (0.98 if prompts == 300 else 1)
