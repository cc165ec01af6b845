"""A journal is complete without the rule that wrote it."""

import msgspec
import pytest
from msgspec.structs import replace

from gvm_stream.allocator import StoppingRule
from gvm_stream.allocator.adaptive.planner import AdaptivePlanner
from gvm_stream.allocator.adaptive.rule import TargetRule
from gvm_stream.allocator.published.planner import PolicyPlanner
from gvm_stream.allocator.published.upfront import Neyman
from gvm_stream.broker.resume.recovery import initial_state, recover
from gvm_stream.broker.storage.decisions import BatchPlanned, DrawnAgain, GroupAdvanced
from gvm_stream.broker.storage.journal import Reported, decode_entry, encode_entry
from gvm_stream.errors import StreamError
from tests.support import killed_runs
from tests.support.desk import Desk, producer
from tests.support.scripted_peers import config, prompt_set, rollout_of


@pytest.fixture(autouse=True)
def _whole_journal(monkeypatch):
    monkeypatch.setattr("gvm_stream.broker.storage.snapshots.SnapshotSchedule.is_due", False)


def replayed(name, stored):
    state = initial_state(killed_runs.config_of(name), killed_runs.prompt_set(labelled=True))
    recover(state, stored["snapshot"], stored["journal"])
    return state


def has_its_counts(state, stored):
    found = killed_runs.counts(state)
    return found == {key: stored[key] for key in found}


@pytest.mark.parametrize(
    ("name", "factor"), [("graded", 1.2), ("adaptive_target", 1.2), ("target", 1.2), ("adaptive_target", 0.5)]
)
def test_under_a_stricter_or_laxer_stopping_rule_each_prompt_has_its_counts_and_the_run_goes_on(
    monkeypatch, name, factor
):
    stored, read = killed_runs.killed(name), TargetRule.read
    monkeypatch.setattr(TargetRule, "read", lambda rule, scored: read(replace(rule, scale=rule.scale * factor), scored))
    assert killed_runs.killed(name)["counts"]["prompts"] != stored["counts"]["prompts"]
    state = replayed(name, stored)
    assert has_its_counts(state, stored)
    killed_runs.train_on(state, 3)


SHOWN = {
    "rounds": lambda one: isinstance(one, GroupAdvanced) and any(more for _, more, *_ in one.decisions),
    "refills": lambda one: isinstance(one, GroupAdvanced) and any(plan for *_, plan in one.decisions),
    "pilots": lambda one: isinstance(one, GroupAdvanced) and len(one.decisions) > 1,
    "draws": lambda one: isinstance(one, DrawnAgain) and one.again,
    "adaptive_target": lambda one: isinstance(one, GroupAdvanced) and any(more for _, more, *_ in one.decisions),
    "carried": lambda one: isinstance(one, BatchPlanned),
}
"""The decision that each run is there for."""


@pytest.mark.parametrize("name", SHOWN)
def test_a_replay_never_asks_the_rule(monkeypatch, name):
    stored = killed_runs.killed(name)
    entries = map(decode_entry, stored["journal"])
    assert any(SHOWN[name](one) for entry in entries for one in getattr(entry, "decisions", ()))
    for planner in (AdaptivePlanner, PolicyPlanner):
        for method in ("plan_batch", "advance", "draws_again", "coefficients"):
            monkeypatch.setattr(planner, method, lambda *_: pytest.fail("the rule was asked"))
    assert has_its_counts(replayed(name, stored), stored)


class FirstSuccessRule(StoppingRule, frozen=True, tag="first_success_of_a_test"):
    def enough(self, counts):
        return counts[0] > 0


def test_a_stopping_rule_of_the_users_own_is_restored_from_the_journal_and_from_a_snapshot(monkeypatch):
    own, plan_rounds = FirstSuccessRule(round_size=2, max_rounds=2), Neyman.plan_rounds

    def with_own_rule(policy, view, budget):
        plan = plan_rounds(policy, view, budget)
        return plan._replace(rollouts=plan.rollouts * 0 + 2, rules=(own,) * len(plan.rollouts))

    monkeypatch.setattr(Neyman, "plan_rounds", with_own_rule)
    settings = killed_runs.config_of("rounds")
    desk = Desk(settings)
    desk.training(producer())
    changes = desk.dispatcher.take_changes(snapshot=True)
    assert b"first_success_of_a_test" in changes.snapshot
    for saved in ((None, changes.journal), (changes.snapshot, [])):
        recover(state := initial_state(settings, prompt_set()), *saved)
        assert msgspec.msgpack.encode(state.state_dict()) == changes.snapshot
        killed_runs.train_on(state, 1)


def test_the_first_evaluation_keeps_the_size_that_it_has_grown_to_under_another_share_of_the_time(monkeypatch):
    plain, prompts, peer = config(), prompt_set(heldout=100), producer(slots=200)
    fitted = replace(plain.eval, prompts=100, fit_to_time=True)
    settings = replace(plain, eval=fitted, run=replace(plain.run, max_seconds=1000))
    desk = Desk(settings, prompts=prompts)
    desk.training(peer)
    desk.tell(peer, *(rollout_of(order) for order in desk.orders(peer)))
    assert len(desk.state.evaluation.prompts) == 100
    monkeypatch.setattr("gvm_stream.broker.evaluation.size.SHARE", -1)
    recover(state := initial_state(settings, prompts), None, desk.commit().journal)
    assert len(state.evaluation.prompts) == 100


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda decisions: (), r"fit the state: its next decision is none, expected GroupAdvanced of \d+"),
        (lambda decisions: (*decisions, decisions[0]), r"\d+ decisions were made, now 1 fewer would be"),
    ],
)
def test_an_entry_with_other_decisions_than_its_outcomes_need_does_not_fit(change, words):
    stored = killed_runs.killed("graded")
    entries = [*map(decode_entry, stored["journal"])]
    place = next(i for i, entry in enumerate(entries) if isinstance(entry, Reported) and entry.decisions)
    stored["journal"][place] = encode_entry(replace(entries[place], decisions=change(entries[place].decisions)))
    with pytest.raises(StreamError, match=words):
        replayed("graded", stored)
