"""Each category's share of the rollouts and tokens, its state, and its held-out accuracy."""

import msgspec
import pytest

from gvm_stream.allocator.account import TokenAccount
from gvm_stream.allocator.types import Scored
from gvm_stream.broker.evaluation.heldout_rounds import EvalRound
from gvm_stream.broker.history.categories import MAX_EXPORTED, MAX_FOLLOWED, CategoryShares
from gvm_stream.broker.history.record import Record
from gvm_stream.config import DataSection
from gvm_stream.runner.display.report.census import category_rows
from gvm_stream.runner.display.report.page import render
from gvm_stream.tasks.data.prompts import Prompt, PromptSet
from gvm_stream.verify.reward.history import RewardHistory
from tests.support.report_samples import ALLOCATION, report

TRAIN = {"train-a-0": "easy", "train-a-1": "easy", "train-a-2": "<hard>", "train-b-0": None}


def shares_of(train=TRAIN):
    prompts = PromptSet(
        train=tuple(Prompt(id=id, text=id, tokens=b"", answer="", labels=(label,)) for id, label in train.items()),
        heldout=(),
        bad_rows=(),
        end_tokens=(),
        categories=("level",),
        heldout_labels={"heldout-a-0": ("easy",), "heldout-a-1": ("<hard>",), "heldout-a-2": ("unseen",)},
    )
    return CategoryShares(prompts, DataSection(train="-"))


def evaluation(planned, *successes, step=1):
    result = EvalRound(step, step, planned, 0, [])
    for row, success in enumerate(successes):
        result.add(f"heldout-a-{row}", float(success), success=success)
    return result


def scored(reward=1.0, tokens=5):
    return Scored(reward=reward, tokens=tokens, seconds=1.0, oldest_version=0)


def restarted(shares, state):
    shares.load_state_dict(msgspec.msgpack.decode(msgspec.msgpack.encode(state)))
    return shares


@pytest.fixture
def shares():
    shares = shares_of()
    for position, reward, tokens in ((0, 1.0, 5), (0, 0.25, 5), (1, 0.0, 5), (1, 0.0, 5), (3, 1.0, 30)):
        shares.sampled(position, scored(reward, tokens))
    shares.evaluated(evaluation(4, False, True, True, True, step=0))
    shares.evaluated(evaluation(4, True, False, False, False))
    return shares


def test_sets_and_labels_have_their_shares_and_accuracies(shares):
    assert {name: list(row.values())[:3] for name, row in shares.table().items()} == {
        "level: <hard>": [0.25, 0.0, 0.0],
        "level: easy": [0.5, 0.8, 1.0],
        "set a": [0.75, 0.8, 0.25],
        "set b": [0.25, 0.2, None],
    }


def test_each_category_has_its_tokens_and_outcomes_as_sampled(shares):
    keys = ("column", "token_share", "rollouts", "pass_rate", "training_reward")
    assert {name: [row[key] for key in keys] for name, row in shares.table().items()} == {
        "level: <hard>": ["level", 0.0, 0, None, None],
        "level: easy": ["level", 0.4, 4, 0.25, 0.3125],
        "set a": [None, 0.4, 4, 0.25, 0.3125],
        "set b": [None, 0.6, 1, 1.0, 1.0],
    }


@pytest.mark.parametrize(
    ("successes", "rollouts", "within", "state"),
    [
        (0, 29, {}, None),
        (0, 30, {}, "hopeless"),
        (3, 40, {}, "hopeless"),
        (5, 40, {}, "active"),
        (35, 40, {}, "active"),
        (37, 40, {}, "solved"),
        (40, 40, {0: 0.01, 3: 0.25}, "solved"),
        (40, 40, {0: 0.25}, "active"),
        (0, 40, {0: 0.25}, "active"),
    ],
)
def test_the_state_follows_the_pass_rate_unless_graded_rewards_vary(successes, rollouts, within, state):
    shares = shares_of()
    for number in range(rollouts):
        shares.sampled(0, scored(float(number < successes)))
    assert shares.table(within=within)["level: easy"]["state"] == state


def test_the_accuracy_before_training_is_kept_until_it_is_superseded(shares):
    assert [row["accuracy_before"] for row in shares.table().values()] == [1.0, 0.0, 0.75, None]
    assert {row["accuracy_before"] for row in shares.table(superseded=True).values()} == {None}


def test_an_incomplete_evaluation_changes_no_accuracy(shares):
    shares.evaluated(evaluation(4, False))
    assert shares.table()["level: easy"]["accuracy"] == 1


def test_the_figures_survive_a_restart_and_an_older_state_has_none(shares):
    again = restarted(shares_of(), shares.state_dict())
    for one in (shares, again):
        one.sampled(2, scored())
    assert again.table() == shares.table()
    again.load_state_dict({})
    assert again.table()["set a"]["rollout_share"] is None


MANY = {f"train-{row}": str(min(row, 1500)) for row in range(1800)}


def test_of_many_labels_only_the_largest_are_followed():
    shares = shares_of(MANY)
    for position in range(len(MANY)):
        shares.sampled(position, scored())
    assert len(shares.table()) == len(shares.state_dict()["rollouts"]) == MAX_FOLLOWED
    assert len(shares.table(most=MAX_EXPORTED)) == MAX_EXPORTED
    assert shares.table(most=MAX_EXPORTED)["level: 1500"]["rollout_share"] == 1 / 6


def test_a_state_without_tokens_keeps_its_categories_and_counts_tokens_from_then_on():
    shares = restarted(shares_of(MANY), {"total": 3, "rollouts": {"level: 1500": 3}})
    assert shares.table()["level: 1500"]["token_share"] is None
    shares.sampled(0, scored())
    rows = restarted(shares_of(MANY), shares.state_dict()).table()
    assert len(rows) == MAX_EXPORTED
    assert [rows["level: 0"][key] for key in ("rollout_share", "token_share", "pass_rate")] == [0.25, 1.0, 1.0]


def test_the_page_shows_labels_as_text(shares):
    page = render(report(allocation=ALLOCATION | {"categories": shares.table(), "effective_prompts": 1234.0}), "run")
    assert all(text in page for text in ("level: &lt;hard&gt;", "80.0 %", "0.750", "<dd>1,234</dd>"))


def test_a_run_that_is_judged_by_its_reward_shows_that_for_each_category():
    shares, graded = shares_of(), Record(rewards=RewardHistory(guessed=True))
    for step, reward in enumerate((0.625, 0.875)):
        result = EvalRound(step, step, 1, 0, [])
        result.add("heldout-a-0", reward, success=True)
        shares.evaluated(result)
        graded.evaluated(result, 1.0, TokenAccount())
    content = report(graded, allocation=ALLOCATION | {"categories": shares.table()})
    assert category_rows(content)[1] == ("level: easy", "50.0 %", "-", "0.625", "0.875")
