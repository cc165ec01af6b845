"""The summary and the report say which sources of a mixture got the tokens, and why."""

from pathlib import Path

import pytest

from gvm_stream.allocator.account import TokenAccount
from gvm_stream.broker.evaluation.heldout_rounds import EvalRound
from gvm_stream.broker.history.record import Record
from gvm_stream.runner.display.report.answers import NO_SAVING, saved
from gvm_stream.runner.display.report.page import render
from gvm_stream.runner.display.report.source_tables import OPEN_ROWS, source_tables
from gvm_stream.runner.display.sources import summary_rows
from gvm_stream.runner.display.summary import summary
from gvm_stream.verify.reward.history import RewardHistory
from tests.support.report_samples import ALLOCATION, GAIN, report

NO_GAIN = GAIN | {"gain": None, "low": None, "high": None}
OLD_ROW = {"rollout_share": 0.5, "accuracy": None, "standard_error": None}


def source(state, prompts, tokens, pass_rate, column="kind", **more):
    seen = {"state": state, "rollouts": 100, "pass_rate": pass_rate, "training_reward": pass_rate}
    return OLD_ROW | seen | {"column": column, "prompt_share": prompts, "token_share": tokens} | more


MIXTURE = {
    "kind: hard": source("hopeless", 0.6, 0.25, 0.0),
    "kind: easy": source("solved", 0.2, 0.05, 0.98),
    "kind: sums": source("active", 0.1, 0.3, 0.3),
    "kind: words": source("active", 0.1, 0.4, 0.5, accuracy=0.5, accuracy_before=0.25),
}
ROWS = [
    ("mixture", "4 sources by kind"),
    ("  2 active", "70% of the tokens for 20% of the prompts, pass rate 0.300 to 0.500; "
                   "words got 40% (held-out 0.250 before, 0.500 after), sums got 30%"),
    ("  1 solved", "5% of the tokens for 20% of the prompts, pass rate 0.980; easy got 5%"),
    ("  1 hopeless", "25% of the tokens for 60% of the prompts, pass rate 0.000; hard got 25%"),
]  # fmt: skip


def run_on(categories, history=None, **changes):
    allocation = {"categories": categories, "gain_over_uniform": NO_GAIN, "gain_measure": "signal"}
    return report(history, allocation=ALLOCATION | allocation | changes)


def test_the_summary_and_the_card_say_the_same_of_each_state():
    content = run_on(MIXTURE)
    assert list(summary_rows(content)) == ROWS
    assert f"  1 solved         {ROWS[2][1]}" in summary(content, Path("run"))
    assert saved(content).points[:3] == [f"{label.strip()}: {text}." for label, text in ROWS[1:]]


def test_without_a_gain_the_card_says_where_the_tokens_went_and_claims_no_saving():
    card = saved(run_on(MIXTURE))
    assert card.answer == "Active sources got 3.5 times their share of the tokens"
    assert (card.tone, card.advice) == ("unclear", NO_SAVING)
    assert "8 control groups with mixed rewards, and the run had fewer among its 47" in card.points[3]


def test_a_measured_gain_stays_the_answer():
    card = saved(run_on(MIXTURE, gain_over_uniform=GAIN))
    assert (card.answer, len(card.points)) == ("More signal to learn from", 3)


def test_uniform_sampling_gets_no_credit_for_long_responses():
    card = saved(run_on(MIXTURE, policy="uniform"))
    assert (card.answer, card.points) == ("Not in use", [])


@pytest.mark.parametrize(
    "changed",
    [
        {"kind: hard": source(None, 0.6, 0.25, 0.0, rollouts=9)},
        {"kind: sums": source("solved", 0.1, 0.3, 1.0), "kind: words": source("solved", 0.1, 0.4, 1.0)},
        {"kind: hard": source("active", 0.6, 0.25, 0.5), "kind: easy": source("active", 0.2, 0.05, 0.5)},
    ],
    ids=["most are hardly sampled", "none is active", "all are active"],
)
def test_sources_that_show_nothing_are_no_answer(changed):
    assert saved(run_on(MIXTURE | changed)).answer == "Not measured"


def test_the_summary_of_a_short_probe_has_no_sources():
    assert not list(summary_rows(run_on({name: row | {"state": None} for name, row in MIXTURE.items()})))


def test_the_column_that_sets_apart_the_most_prompts_is_told_and_all_have_tables():
    others = {f"set {name}": source("active", 0.5, 0.5, 0.3, column=None) for name in "ab"}
    content = run_on(others | {"language: en": source("hopeless", 1.0, 1.0, 0.0, column="language")} | MIXTURE)
    assert list(summary_rows(content)) == ROWS
    assert [(table.title, [row.name for row in table.rows]) for table in source_tables(content)] == [
        ("kind", ["words", "sums", "easy", "hard"]),
        ("training set", ["a", "b"]),
    ]


@pytest.mark.parametrize(("column", "hopeless_prompts", "pass_rate"), [("topic", 0.9, 0.085), ("prompt ends", 0.76, 0)])
def test_a_column_that_hides_an_active_source_or_only_repeats_a_label_is_not_told(column, hopeless_prompts, pass_rate):
    coarse = {
        f"{column}: a": source("hopeless", hopeless_prompts, 0.5, pass_rate, column=column),
        f"{column}: b": source("active", 1 - hopeless_prompts, 0.5, 0.3, column=column),
    }
    assert list(summary_rows(run_on(coarse | MIXTURE))) == ROWS


def test_a_table_has_shares_outcomes_and_held_out_scores_side_by_side():
    (table,) = source_tables(run_on(MIXTURE))
    assert dict(zip(table.header, table.rows[0].cells, strict=True)) == {
        "prompts": "10.0 %",
        "tokens": "40.0 %",
        "rollouts": "100",
        "pass rate": "0.500",
        "held-out accuracy before": "0.250",
        "last held-out accuracy": "0.500",
    }
    assert table.rows[-1].bars == (1, 0.25 / 0.6)


def test_hundreds_of_sources_take_a_few_lines():
    content = run_on({f"kind: {n}": source("hopeless", 1 / 400, 1 / 400, 0.0) for n in range(300)})
    assert [text for _, text in summary_rows(content)] == [
        "300 sources by kind; 25% of the prompts are in none of them",
        "75% of the tokens for 75% of the prompts, pass rate 0.000; "
        "0 got under 1%, 1 got under 1%, 2 got under 1%, and 297 more got 74%",
    ]
    (table,) = source_tables(content)
    assert (len(table.rows), len(table.folded)) == (OPEN_ROWS, 300 - OPEN_ROWS)


def test_a_run_that_is_judged_by_its_reward_shows_rewards():
    graded, result = Record(rewards=RewardHistory(guessed=True)), EvalRound(0, 0, 1, 0, [])
    result.add("heldout-0", 0.625, success=True)
    graded.evaluated(result, 1.0, TokenAccount())
    rewards = {"training_reward": -2.5, "reward_before": -3.0, "reward": -2.0}
    content = run_on(MIXTURE | {"kind: hard": MIXTURE["kind: hard"] | rewards}, graded)
    assert dict(summary_rows(content))["  1 hopeless"].endswith(
        "reward -2.500; hard got 25% (held-out -3.000 before, -2.000 after)"
    )
    assert source_tables(content)[0].rows[-1].cells[-3:] == ["-2.500", "-3.000", "-2.000"]


def test_names_stay_text():
    name = "<script>\x1b[2J\n`gvm-stream x`"
    content = run_on({f"{name}: {name}{n}": row | {"column": name} for n, row in enumerate(MIXTURE.values())})
    page, lines = render(content, "run"), summary(content, Path("run"))
    assert "Which sources got the tokens, by &lt;script&gt;\\u001b[2J" in page
    assert not any(text in page for text in ("<script>", "\x1b", "<code>gvm-stream x"))
    assert all(line.isprintable() for line in lines)


def test_a_report_without_tokens_by_category_has_no_sources():
    content = run_on({f"kind: {name}": OLD_ROW | {"prompt_share": 0.5} for name in "ab"})
    assert not list(summary_rows(content))
    assert "Which sources" not in (page := render(content, "run"))
    assert "kind: a" in page
