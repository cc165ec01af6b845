"""`gvm-stream report`: what it concludes, what it draws, and the page in a real browser."""

from __future__ import annotations

import json
import math
import os
import re
import subprocess
import sys
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import matplotlib as mpl
import msgspec
import numpy as np
import pytest
import torch  # noqa: F401  # before transformers, which other tests in this process need with it
import trio
from hypothesis import given, settings
from hypothesis import strategies as st
from transformers import AutoTokenizer

from gvm_stream.broker.completions.rollout_log import LoggedRollout, LoggedRound, RolloutLog
from gvm_stream.broker.history.record import Record
from gvm_stream.broker.history.rows import SetRow
from gvm_stream.broker.history.verdict import RunFinding, verdict_of
from gvm_stream.commands.cli import main
from gvm_stream.config import ModelSection
from gvm_stream.config.limits import MAX_DEPTH
from gvm_stream.dependencies.own_version import own_version
from gvm_stream.runner.display.report import charts, file
from gvm_stream.runner.display.report.answers import answers
from gvm_stream.runner.display.report.charts import Series
from gvm_stream.runner.display.report.conclusions import allocation_helps, bottleneck
from gvm_stream.runner.display.report.curves import speed_curves
from gvm_stream.runner.display.report.objective import POINTS, implied
from gvm_stream.runner.display.report.page import render
from gvm_stream.tasks.data.prompt_store import save_prompt_set
from gvm_stream.tasks.data.prompts import Prompt, PromptSet
from tests.support import ROOT
from tests.support.browser import browser, check_looks
from tests.support.command_line import error_of
from tests.support.report_samples import ALLOCATION, CONFIG, GAIN, TOKENS, eval_row, record, report, step_row
from tests.support.status_samples import NOISE

MODEL = ROOT / "examples" / "arithmetic" / "model"

# --- verdicts ---


def evaluated(*accuracies: float, error: float = 0.014) -> dict[str, Any]:
    rows = [eval_row(10 * i, accuracy, error) for i, accuracy in enumerate(accuracies)]
    return report(Record(steps=record().steps, evaluations=rows))


@pytest.mark.parametrize(
    ("accuracies", "answer"),
    [
        ((0.3, 0.4), RunFinding.IMPROVED),
        ((0.4, 0.3), RunFinding.WORSE),
        ((0.3, 0.32), RunFinding.UNCHANGED),
        ((0.3, math.nan), RunFinding.UNKNOWN),
        ((0.3,), RunFinding.UNKNOWN),
        ((), RunFinding.UNKNOWN),
    ],
)
def test_it_has_learned_only_where_the_interval_says_so(accuracies: tuple[float, ...], answer: RunFinding) -> None:
    assert verdict_of(evaluated(*accuracies)).finding is answer


def test_an_interrupted_run_is_judged_by_its_last_evaluation() -> None:
    text = verdict_of(evaluated(0.3, 0.35, 0.4, math.nan)).text
    assert "from 0.300 to 0.400 at batch 20 (+0.100; 95 % interval +0.061 to +0.139" in text


@pytest.mark.parametrize(
    ("gain", "answer"),
    [
        ({"gain": 1.3, "low": 1.1, "high": 1.6}, "More signal to learn from"),
        ({"gain": 1.03, "low": 1.01, "high": 1.05}, "Little difference"),
        ({"gain": 0.97, "low": 0.95, "high": 0.99}, "Little difference"),
        ({"gain": 0.7, "low": 0.5, "high": 0.9}, "Less signal to learn from"),
        ({"gain": 1.0, "low": 0.9, "high": 1.1}, "No gain is shown"),
        ({"gain": None, "low": None, "high": None}, "Not measured"),
    ],
)
def test_allocation_helps_only_where_the_interval_of_its_gain_says_so(gain: dict[str, float], answer: str) -> None:
    verdict = allocation_helps(report(allocation={**ALLOCATION, "gain_over_uniform": {**GAIN, **gain}}))
    assert verdict.answer == answer
    if gain["gain"] is not None:
        assert f"{gain['low']:.2f} to {gain['high']:.2f}" in verdict.text


def test_a_biased_estimate_is_not_called_more_precise_than_uniform() -> None:
    verdict = allocation_helps(report(allocation={**ALLOCATION, "policy": "reinforce_ada_pos", "design": "reference"}))
    assert verdict.answer == "Not comparable"
    assert str(GAIN["gain"]) not in verdict.text


def test_a_gain_in_time_that_is_not_known_has_its_reason() -> None:
    unknown = {**GAIN, "gain": None, "uniform_visits": 7}
    seen = {**report(allocation={**ALLOCATION, "time_gain_over_uniform": unknown}), "costs": {"pace": {}}}
    assert "measured costs have only 7 control groups" in allocation_helps(seen).text


@pytest.mark.parametrize(("share", "answer"), [(0.82, "Generation"), (0.6, "Nothing alone"), (0.1, "The trainer")])
def test_the_measured_pace_names_the_bottleneck_where_waiting_does_not(share: float, answer: str) -> None:
    costs = {"pace": {"generation": share, "training": 1 - share}}
    seen = {**report(), "learner_wait_share": 0.25, "producer_shares": {"verifier": 0}, "costs": costs}
    assert bottleneck(seen).answer == answer


def test_uniform_is_not_compared_with_itself() -> None:
    assert allocation_helps(report(allocation={**ALLOCATION, "policy": "uniform"})).answer == "Not in use"


@pytest.mark.parametrize(
    ("waited", "verifier", "answer"),
    [
        (0.02, None, "The trainer"),
        (0.7, None, "Generation"),
        (0.25, 0.1, "Nothing alone"),
        (0.7, 0.5, "Verification"),
        (None, None, "Cannot be told"),
    ],
)
def test_the_bottleneck_is_who_was_waited_for(waited: float | None, verifier: float | None, answer: str) -> None:
    seen = {**report(), "learner_wait_share": waited, "producer_shares": {"verifier": verifier}}
    verdict = bottleneck(seen)
    assert verdict.answer == answer
    assert bool(verdict.advice) == (answer not in ("Nothing alone", "Cannot be told"))


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"outcome": "failed", "reason": "no progress for 300 s"}, "No progress for 300 s."),
        ({"conserved": False}, "does not add up"),
        ({"engine_tokens_unaccounted": 7}, "7 tokens"),
        ({"history": Record(steps=[step_row(0, effective_sample_size=0.2)])}, "fell to 0.20"),
    ],
)
def test_whatever_has_gone_wrong_is_the_first_thing_to_change(changes: dict[str, Any], said: str) -> None:
    assert answers(report())[-1].tone == "good"
    change = answers(report(**changes))[-1]
    assert change.tone == "bad"
    assert said in change.points[0]


def test_a_diagnosis_that_has_stopped_the_run_is_said_once_and_commands_are_set_as_code() -> None:
    failed = report(outcome="failed", reason="no gradient; see `gvm-stream rollouts` for `<b>`")
    page = render(failed | {"diagnosis": "see `gvm-stream rollouts`"}, "a run")
    assert "<li>No gradient; see <code>gvm-stream rollouts</code> for `&lt;b&gt;`.</li></ul>" in page


def test_skipped_batches_are_counted() -> None:
    skipped = Record(steps=[msgspec.structs.replace(step_row(0), trained=False)])
    assert "<td>batches skipped</td><td>1</td>" in render(report(skipped), "a run")


def with_entropies(*entropies: float) -> str:
    steps = [step_row(i, entropy=entropy) for i, entropy in enumerate(entropies)]
    return " ".join(answers(report(Record(steps=steps)))[-1].points)


def test_a_collapse_of_entropy_is_told_with_what_it_means_and_what_to_do() -> None:
    said = with_entropies(*[0.5] * 5, *[0.01] * 5)
    assert "from 0.5 to 0.01 nats per token. The samples of a prompt are now nearly the same" in said
    assert "learner.entropy_bonus" in said
    assert "collapsed" not in with_entropies(*[0.5] * 5, *[0.1] * 5) + with_entropies(*[0.0] * 10)


def test_a_run_without_a_result_gets_no_all_clear() -> None:
    assert answers(report(Record()))[-1].tone == "unclear"


def test_a_fall_is_answered_with_its_cause_and_without_advice_on_speed() -> None:
    learned, _, _, change = answers(evaluated(0.4, 0.3))
    assert (learned.tone, change.tone, change.points) == ("bad", "bad", [])
    assert change.text.startswith("Likely cause: ")


def test_a_single_run_claims_no_saving() -> None:
    saved = answers(report(tokens={**TOKENS, "left_out": 20_000, "generated": 266_000}))[1]
    assert "One run cannot tell" in saved.advice
    assert saved.points == ["Subsampling spared the learner 20% of the tokens that had a gradient."]


def with_rows(*causes: str) -> dict[str, Any]:
    row = {"why": "a reason", "prompt": "How much is it? " * 12, "answer": "14", "rejected_answer": "4"}
    return report() | {"rows_to_check": [row | {"id": f"train-{n}", "cause": one} for n, one in enumerate(causes)]}


@pytest.mark.parametrize(
    ("causes", "answer", "shown"),
    [
        (["hard"] * 20, "No row stands out", 0),
        (["set_aside", "wrong_gold", "hard"], "2 rows", 2),
        (["wrong_gold"] * 20, "20 rows or more", 3),
    ],
)
def test_rows_that_are_merely_hard_need_no_look(causes: list[str], answer: str, shown: int) -> None:
    rows = answers(with_rows(*causes))[2]
    assert (rows.answer, len(rows.points)) == (answer, shown)


def test_several_samples_of_a_single_prompt_show_no_learning() -> None:
    rows = [eval_row(10 * i, p, math.sqrt(p * (1 - p))) for i, p in enumerate((0, 0.875))]
    assert verdict_of(report(Record(evaluations=rows))).finding is RunFinding.UNKNOWN


def test_intervals_of_shares_stay_in_the_possible_range() -> None:
    chart = charts.line_chart("", "", [1, 2, 3], [Series("", [0.1, 0.5, 0.9], [0.3] * 3)], shares=True)
    assert [row[1] for row in chart.rows] == ["0.1 (0 to 0.4)", "0.5 ± 0.3", "0.9 (0.6 to 1)"]
    assert "to +1.000" in verdict_of(evaluated(0.05, 0.95, error=0.1)).text


# --- objective ---


def objective_at(p: float, design: str = "planned", **allocation: Any) -> float:
    section = msgspec.structs.replace(CONFIG.allocation, **allocation)
    values, _ = implied(msgspec.structs.replace(CONFIG, allocation=section), design)
    return values[int(abs(POINTS - p).argmin())]


@pytest.mark.parametrize("p", [0.02, 0.5, 0.98])
@pytest.mark.parametrize("policy", ["uniform", "neyman", "gvm", "knapsack"])
def test_planned_policies_follow_the_mean_reward(policy: str, p: float) -> None:
    assert objective_at(p, policy=policy) == 1


def test_published_methods_show_what_their_docstrings_say() -> None:
    at = [objective_at(p, "reference", policy="reinforce_ada_balance") for p in (0.02, 0.1, 0.5)]
    assert at == pytest.approx([7.2, 4.0, 1.0], rel=0.02)
    assert objective_at(0.1, "sequential", policy="reinforce_ada_balance") == 1


@pytest.mark.parametrize(("p", "weight"), [(0.02, 2.0), (0.16, 1.25), (0.64, 0.625)])
def test_the_curve_of_the_default_has_the_weights_of_the_root_of_the_pass_rate(p: float, weight: float) -> None:
    default, without = (objective_at(p, "sequential", policy="adaptive", objective=name) for name in ("own", "mean"))
    assert default == pytest.approx(weight * without)


@pytest.mark.parametrize("p", [0.02, 0.5, 0.98])
def test_without_its_curriculum_the_default_follows_the_mean_reward(p: float) -> None:
    assert objective_at(p, "sequential", policy="adaptive", options={"curriculum": 0}) == 1


def test_raft_follows_log_p_as_far_as_its_rollouts_find_a_success() -> None:
    assert objective_at(0.5, coefficient="raft") == pytest.approx((1 - 0.5**8) / 0.5)


def test_grpo_favours_both_ends_and_unknown_advantages_are_called_unknown() -> None:
    def of(advantage: str) -> list[float]:
        learner = msgspec.structs.replace(CONFIG.learner, advantage=advantage)
        return list(implied(msgspec.structs.replace(CONFIG, learner=learner), "planned").values)

    curve = of("grpo")
    assert curve[4] > 1.2 * curve[24]
    assert curve[4] == pytest.approx(curve[-5])
    assert of("rloo") == [1] * len(POINTS)
    assert of("bnpo") == []


# --- charts ---

floats = st.floats(allow_nan=True, allow_infinity=False, width=32)


def dots(svg: str) -> list[tuple[float, float]]:
    return [(float(x), float(y)) for x, y in re.findall(r'<use [^>]* x="(\S+)" y="(\S+)" style="fill: var\(--s0', svg)]


def line(svg: str) -> str:
    (path,) = re.findall(r'<path d="([^"]*)" style="fill: none; stroke: var\(--s0', svg)
    return path


def y_ticks(svg: str) -> list[float]:
    return [float(tick) for tick in re.findall(r"text-anchor: end[^>]*>([^<]*)<", svg)]


@settings(max_examples=25, deadline=None)
@given(st.lists(st.tuples(floats, floats), min_size=1, max_size=400), st.booleans())
def test_any_numbers_make_a_chart_within_its_frame(pairs: list[tuple[float, float]], errors: bool) -> None:
    y, error = [a for a, _ in pairs], [abs(b) for _, b in pairs]
    chart = charts.line_chart("t", "x", list(range(len(y))), [Series("y", y, error if errors else ())])
    assert len(chart.rows) <= charts.MAX_ROWS
    if not any(map(math.isfinite, y)):
        assert (chart.svg, chart.note) == ("", "Nothing was measured.")
        return
    assert "nan" not in chart.svg
    points = [(float(x), float(y)) for x, y in re.findall(r"[ML] (\S+) (\S+)", line(chart.svg))] + dots(chart.svg)
    assert 0 < len(points) <= charts.MAX_POINTS
    assert all(0 <= x <= 360 and 0 <= y <= 200 for x, y in points)


def test_a_gap_in_the_data_is_a_gap_in_the_line() -> None:
    chart = charts.line_chart("t", "x", [0, 1, 2, 3], [Series("y", [1, 2, math.nan, 3])])
    assert (re.sub("[^ML]", "", line(chart.svg)), len(dots(chart.svg))) == ("MLM", 3)


def test_all_colours_of_charts_are_those_of_the_page_whatever_the_settings_of_matplotlib() -> None:
    with mpl.rc_context({"axes.facecolor": "red", "text.usetex": True}):
        page = render(report(record(3)), "a run")
        assert mpl.rcParams["text.usetex"]
    colours = set(re.findall(r'(?:fill|stroke): ([^;"]+)', page))
    assert colours == {"none", "var(--s0)", "var(--s1)", "var(--soft)", "var(--line)"}


def test_long_curves_are_means_of_neighbours_and_say_so() -> None:
    chart = charts.line_chart("t", "x", list(range(1000)), [Series("y", [i % 2 for i in range(1000)])], note="N.")
    assert chart.note == "N. A point is the mean of 7."


@pytest.mark.parametrize("y", [[0, 0], [1, 1], [0.01, 0.99]])
def test_the_axis_of_shares_and_their_bars_stay_between_0_and_1(y: list[float]) -> None:
    svg = charts.line_chart("t", "x", [0, 1], [Series("y", y, [0.1 * y[0], 0.1 * y[1]])], shares=True).svg
    assert 0 <= min(y_ticks(svg)) < max(y_ticks(svg)) <= 1
    assert len(re.findall(r'clip-path="[^>]*stroke: var\(--s0\); stroke-opacity', svg)) == 2


def test_negative_values_keep_their_axis() -> None:
    assert min(y_ticks(charts.line_chart("t", "x", [0, 1], [Series("y", [-1, 2])], shares=True).svg)) == -1


# --- the page ---


class Outline(HTMLParser):
    """Which elements are open, and what could make a request."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.open: list[str] = []
        self.links: list[str] = []
        self.tags: set[str] = set()
        self.feed(page)

    def handle_starttag(self, tag: str, attributes: list[tuple[str, str | None]]) -> None:
        self.tags.add(tag)
        self.links += [value or "" for name, value in attributes if name in ("src", "href")]
        if tag not in ("meta", "link"):
            self.open.append(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag


NOTHING = {**dict.fromkeys(TOKENS, 0), "generated": 0}
LOST = dict.fromkeys(
    ("loss", "grad_norm", "mean_lag", "mismatch", "effective_sample_size", "seconds", "padding_share"), math.nan
)
RUNS = {
    "finished": report(),
    "a single batch": report(record(1)),
    "interrupted before the first batch": report(
        Record(), outcome="interrupted", tokens=NOTHING, rollouts={}, seconds=0.0
    ),
    "without evaluations": report(Record(steps=record().steps)),
    "not a number anywhere": report(
        Record(steps=[step_row(i, **LOST) for i in range(3)], evaluations=[eval_row(0, math.nan, math.nan)]),
        allocation={**ALLOCATION, "price": None, "by_acceptance": []},
    ),
    "long": report(record(2000)),
}


@pytest.mark.parametrize("content", RUNS.values(), ids=RUNS.keys())
def test_every_run_has_a_page_that_is_whole_and_needs_nothing_else(content: dict[str, Any]) -> None:
    page = render(content, "a run")
    outline = Outline(page)
    assert outline.open == []
    assert outline.links == ["data:,"]
    assert "script" not in outline.tags
    assert not re.search(r"\bnan\b|None|Undefined", page)
    assert len(page) < 1_000_000


def test_all_that_was_asked_for_is_on_the_page() -> None:
    page = render(report(), "a run")
    for words in (
        "Did it learn?", "What did allocation save?", "Which rows need a look?", "What should change next?",
        "What held it up?",
        "Where the tokens went", "Held-out accuracy by tokens", "Held-out accuracy by updates", "Held-out pass@k",
        "Entropy", "Loss", "Gradient norm", "Effective sample size",
        "Mismatch", "Lag", "Gradient variance", "Noise scale", "Group size by difficulty", "Implied objective",
        "Faults on the way", "attempts whose process died or got stuck", "keys are not as by default",
    ):  # fmt: skip
        assert words in page


def test_accuracy_is_drawn_over_the_tokens_that_were_not_for_evaluations() -> None:
    page = render(report(record(1)), "a run")
    assert "<tr><td>6,000</td><td>0.333" in page


def test_pass_at_k_is_drawn_before_and_after_training() -> None:
    page = render(report(), "a run")
    assert '<th scope="col">before training</th><th scope="col">after 30 batches</th>' in page
    assert "<tr><td>1</td><td>0.333</td>" in page
    assert "<tr><td>4</td><td>0.533</td><td>0.653</td></tr>" in page


def test_a_report_of_before_pass_at_k_and_entropy_were_kept_still_has_its_page() -> None:
    old = report()
    del old["heldout_pass_at_k"], old["heldout_samples"], old["without_verdict"], old["diagnosis"]
    for row in old["history"]["evaluations"]:
        del row["pass_at_k"]
    for row in old["history"]["steps"]:
        for name in ("entropy", "response_tokens", "cut_share", "unsolved_groups"):
            del row["stats"][name]
    page = render(old, "a run")
    assert "Not measured: it takes two samples of a prompt" in page
    assert re.search(r"<h3>Entropy</h3>\s*</figcaption>\s*<p class=\"note\">Nothing was measured", page)


def test_samples_of_the_evaluations_are_on_the_page(tmp_path: Path) -> None:
    texts = {"text": "<b>1+1=</b>\nthen?", "answer": "2"}
    prompt = Prompt(id="heldout-1", tokens=b"", **texts)
    save_prompt_set(PromptSet(train=(), heldout=(prompt,), bad_rows=(), end_tokens=()), tmp_path / "prompts.msgpack")
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    ids = tokenizer("1+1=2\n" * 1000)["input_ids"]
    sample = LoggedRollout(
        rollout_id=-1, prompt="heldout-1", reward=0.0, reason="", length=len(ids), truncated=True, version=0,
        tokens=np.array(ids, "<i4").tobytes(),
    )  # fmt: skip
    rounds = [LoggedRound(step=step, evaluation=step != 1, samples=(sample,)) for step in range(3)]
    RolloutLog(tmp_path, 1 << 20).write(rounds)
    config = msgspec.structs.replace(CONFIG, model=ModelSection(path=str(MODEL)))
    page = render(report(config=msgspec.to_builtins(config)), "a run", tmp_path)
    assert re.findall("<summary>(.*(?:training|batches))</summary>", page) == ["Before training", "After 2 batches"]
    assert "<td>&lt;b&gt;1+1=&lt;/b&gt;\nthen?</td><td>2</td><td>1+1=2\n" in page
    assert "\n... 2,000 characters ...\n" in page
    assert f"<td>reward 0, {len(ids):,} tokens, truncated</td>" in page


def test_why_there_are_no_samples_is_reported(tmp_path: Path) -> None:
    assert "Not kept: by an earlier version" in render(report(), "a run", tmp_path)
    RolloutLog(tmp_path, 1 << 20).write([])
    assert "There was no evaluation." in render(report(), "a run", tmp_path)
    (tmp_path / "rollouts" / "batch-00000000").write_bytes(b"?")
    assert "batch-00000000 cannot be read" in render(report(), "a run", tmp_path)


def test_shares_of_the_token_account_sum_to_all_of_it() -> None:
    page = render(report(), "a run")
    shares = [float(share) for share in re.findall(r"<td>([\d.]+) %</td>", page)]
    assert sum(shares) == pytest.approx(100, abs=0.5)


def test_texts_of_a_run_are_never_markup() -> None:
    page = render(report(outcome="failed", reason="<script>alert(1)</script>"), "<b>&")
    assert "script" not in Outline(page).tags
    assert "&lt;script&gt;" in page
    assert "&lt;b&gt;&amp;" in page


def test_only_the_loss_has_a_negative_axis() -> None:
    noise = msgspec.structs.replace(NOISE, variance=-0.001, standard_error=0.01)
    steps = [step_row(i, noise=noise if i else NOISE, response_tokens=9.0, cut_share=0.0) for i in range(3)]
    page = render(report(Record(steps=steps, evaluations=[eval_row(0, 0.0), eval_row(3, 0.01)])), "a run")
    drawn = re.findall('role="img" aria-label="(.*?)"(.*?)</svg>', page)
    assert {"Gradient variance", "Truncated", "Held-out accuracy by tokens"} <= dict(drawn).keys()
    assert [title for title, svg in drawn if re.search("<text [^>]*>-", svg)] == ["Loss"]


def test_names_bring_no_control_characters_and_no_markup() -> None:
    name = "<i>\x1b\x00\r\x9b\u202e"
    sets = {name: SetRow(0.5, 0.01, 9, {"1": 0.5, "2": 0.6}, {})}
    history = Record(
        steps=[msgspec.structs.replace(step_row(0), parts={name: 1.0})],
        evaluations=[msgspec.structs.replace(eval_row(0, 0.5), sets=sets)],
        without_verdict={name: 1},
    )
    config = msgspec.to_builtins(CONFIG)
    config["data"] |= {"system": name, "chat_template_kwargs": {name: name}}
    changes = {"reason": name, "faults": {name: 1}, "environment": {name: name}, "config": config}
    page = render(report(history, outcome="failed", **changes), name)
    assert not re.search("[\x00-\x09\x0b-\x1f\x9b\u202e]|<i>|&#13;", page)
    assert page.count(r"&lt;i&gt;\u001b\u0000\r\u009b\u202e") > 15


def test_the_environment_is_shown() -> None:
    page = render(report(), "a run")
    assert f"<td>packages.gvm-stream</td><td>{own_version()}</td>" in page
    assert f"<td>packages.trio</td><td>{trio.__version__}</td>" in page


def test_settings_that_were_changed_come_first() -> None:
    usual = type(CONFIG)(model=CONFIG.model, data=CONFIG.data)
    config = msgspec.to_builtins(msgspec.structs.replace(usual, run=msgspec.structs.replace(usual.run, seed=7)))
    page = render(report(config=config), "a run")
    rows = re.findall(r"<tr( class=\"changed\")?><td>([a-z_.]+)</td><td>(.*?)</td><td>(.*?)</td></tr>", page)
    changed = [(key, value, default) for mark, key, value, default in rows if mark]
    assert ("run.seed", "7", "0") in changed
    assert ("model.path", "model", "") in changed
    assert len(changed) < 10 < len(rows)
    assert [key for _, key, _, _ in rows][: len(changed)] == [key for key, _, _ in changed]


# --- the command ---


def folder_with(tmp_path: Path, content: str | None) -> Path:
    (tmp_path / "config.json").write_text("{}")
    if content is not None:
        (tmp_path / "report.json").write_text(content)
    return tmp_path


def test_the_command_writes_the_page_into_the_run_or_where_told(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = folder_with(tmp_path, json.dumps(report()))
    for given_, out in (
        ([], run / "report.html"),
        (["--out", str(tmp_path / "x" / "y.html")], tmp_path / "x" / "y.html"),
    ):
        assert main(["report", str(run), *given_]) == 0
        assert capsys.readouterr().out == f"{out}\n"
        assert out.read_text() == render(report(), tmp_path.name)


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (None, "it is written when a run ends: watch it with gvm-stream top"),
        ("{", "is not the report of a run: Input data was truncated"),
        ("7", "is not the report of a run"),
        ('{"outcome": "finished"}', "it has no tokens, allocation, history, config"),
        (json.dumps({**report(), "config": {"then": 1}}), "is of another version of gvm-stream"),
        (json.dumps({**report(), "history": {"steps": 1, "evaluations": [None]}}), "or damaged"),
        (json.dumps({**report(), "seconds": "long"}), "or damaged"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_without_a_usable_report_there_is_one_sentence(
    tmp_path: Path, content: str | None, words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["report", str(folder_with(tmp_path, content))]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert words in line


def test_a_folder_that_is_no_run_and_an_override_are_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["report", str(tmp_path)]) == 2
    assert "is not the directory of a run" in capsys.readouterr().err
    assert main(["report", str(tmp_path), "--run.steps=3"]) == 2
    assert "--run.steps=3 has no meaning here" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("given_", "out"), [("report.json", "report.html"), ("config.json", "report.html"), ("old.json", "old.html")]
)
def test_the_command_takes_a_file(tmp_path: Path, given_: str, out: str, capsys: pytest.CaptureFixture[str]) -> None:
    (folder_with(tmp_path, json.dumps(report())) / "old.json").write_text(json.dumps(report()))
    assert main(["report", str(tmp_path / given_)]) == 0
    assert capsys.readouterr().out == f"{tmp_path / out}\n"


# --- limits ---


def confined(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    """The command with 2 GB of address space, and bound by the modes of files even as root."""
    bound = ["setpriv", "--inh-caps=-all", "--bounding-set=-dac_override,-dac_read_search"] * (os.getuid() == 0)
    command = [*bound, "prlimit", "--as=2000000000", sys.executable, "-m", "gvm_stream", *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.parametrize("command", ["report", "compare"])
def test_a_report_beyond_the_limits_is_refused_in_a_sentence(command: str, tmp_path: Path) -> None:
    path = tmp_path / "report.json"
    for content, words in (
        ("[" * 1_000_000, "is nested more than 64 levels deep"),
        ("[" + "[]," * 6_000_000, "has more than 10,000,000 values"),
    ):
        path.write_text(content)
        assert words in error_of(confined(command, tmp_path), 2)
    os.truncate(path, 8 << 30)
    assert "is larger than 256 MiB" in error_of(confined(command, tmp_path), 2)


@pytest.mark.parametrize(("depth", "status"), [(file.MAX_DEPTH, 0), (file.MAX_DEPTH + 1, 2)])
def test_the_stated_nesting_is_the_greatest(depth: int, status: int, tmp_path: Path) -> None:
    deep = json.loads("[" * (depth - 1) + "]" * (depth - 1))
    assert main(["report", str(folder_with(tmp_path, json.dumps({**report(), "deep": deep})))]) == status


def test_the_limits_hold_a_run_of_150_000_batches_with_the_deepest_configuration() -> None:
    written = msgspec.json.format(msgspec.json.encode(RUNS["long"]))
    assert len(written) / 2000 * 150_000 < file.MAX_BYTES
    assert sum(map(written.count, (b",", b"[", b"{"))) / 2000 * 150_000 < file.MAX_VALUES
    assert MAX_DEPTH + 1 < file.MAX_DEPTH


@pytest.mark.parametrize(
    ("command", "locked", "mode"),
    [("report", "report.json", 0), ("report", "", 0o500), ("report", "", 0), ("compare", "", 0), ("status", "", 0)],
)
def test_a_lack_of_permission_is_reported(command: str, locked: str, mode: int, tmp_path: Path) -> None:
    (folder_with(tmp_path, json.dumps(report())) / locked).chmod(mode)
    done = confined(command, tmp_path)
    (tmp_path / locked).chmod(0o700)
    assert "Permission denied" in error_of(done, 1 if mode else 2)


# --- in a browser ---


def test_the_page_opens_offline_in_light_and_dark_on_desktops_and_phones(tmp_path: Path) -> None:
    path = tmp_path / "report.html"
    path.write_text(render(report(), "a run"))
    check_looks(path, tmp_path / "profile")


def test_the_first_screen_has_the_four_answers_and_only_six_charts_are_unfolded(tmp_path: Path) -> None:
    path = tmp_path / "report.html"
    path.write_text(render(with_rows(*["wrong_gold"] * 20), "a run"))
    with browser(tmp_path / "profile") as page:
        page.open(path, width=1280, dark=False)
        bottoms = page.evaluate("[...document.querySelectorAll('.answers > *')].map(e => e.offsetTop + e.offsetHeight)")
        unfolded = page.evaluate("[...document.querySelectorAll('figure')].filter(e => e.checkVisibility()).length")
    assert (len(bottoms), unfolded) == (4, 6)
    assert max(bottoms) <= 720


def test_rows_that_are_left_out_are_on_the_page_as_text() -> None:
    entry = {"reason": "conflict", "split": "train", "rows": 2, "text": "2 train rows left out (<b>)"}
    assert "<li>2 train rows left out (&lt;b&gt;)</li>" in render(report(left_out=[entry]), "run")


@pytest.mark.parametrize("values", [(0.9985, 1.0), (1000.1, 1000.2), (-5.001, -5.0), (2e6, 2e6 + 9)])
def test_no_two_ticks_have_the_same_label(values: tuple[float, float]) -> None:
    labels = y_ticks(charts.line_chart("", "", [1, 2], [Series("", values)], shares=True).svg)
    assert len(set(labels)) == len(labels) > 1


def test_the_start_of_a_run_is_in_neither_throughput_nor_the_time_of_a_batch() -> None:
    content = report()
    for row in content["history"]["steps"]:
        row.update(seconds=300 + 2 * row["step"], generated=500 * row["step"])
        row["stats"]["wait_seconds"] = 1 if row["step"] else 300
    last_column = {chart.title: {row[-1] for row in chart.rows} for chart in speed_curves(content)}
    assert (last_column["Throughput"], last_column["Time of a batch"]) == ({"-", "250"}, {"-", "1"})
