"""Groups whose responses are compared go out and come back as a whole."""

import random
from collections import defaultdict

import pytest
from msgspec.msgpack import encode
from msgspec.structs import replace

from gvm_stream.broker.resume.recovery import initial_state, recover
from gvm_stream.broker.stopping.run_length import spent
from gvm_stream.config.file import parse_config
from gvm_stream.methods.whole_groups import group_problem
from tests.support.desk import Desk, producer
from tests.support.scripted_peers import prompt_set, rollout_of


def config(**sections):
    allocation = {"policy": "uniform", "rollouts_per_prompt": 5, "prompts_per_step": 4, "max_attempts": 99}
    raw = {
        "model": {"path": "m"},
        "data": {"train": "d"},
        "eval": {"samples": 5, "greedy": False},
        "allocation": allocation,
    }
    return parse_config(raw | sections, "test")


def desk_with_groups():
    desk = Desk(config())
    assert not desk.dispatcher.judge_groups(("judge",))
    return desk


@pytest.mark.parametrize("seed", range(20))
def test_no_group_is_split_by_credits_deaths_or_damaged_rollouts_and_the_journal_replays(seed):
    desk, rng = desk_with_groups(), random.Random(seed)
    held = {peer.name: (peer, []) for peer in (producer(name, slots=rng.randint(1, 19)) for name in "abc")}
    while desk.dispatcher.batch(0) is None or desk.state.evaluation.current:
        peer, groups = held[rng.choice("abc")]
        for _, work in desk.dispatcher.dispatch([peer], 0.0):
            new = defaultdict(list)
            for order in work.orders:
                new[order.group].append(order)
            assert {len(group) for group in new.values()} == {5}
            groups += new.values()
        if rng.random() < 0.2:
            desk.dispatcher.release(peer, "died", 1.0)
            held[peer.name] = producer(peer.name, peer.slots), []
        elif groups:
            first, *others = (rollout_of(order, reward=1.0) for order in groups.pop(rng.randrange(len(groups))))
            damage = {"payload": memoryview(b"?")} if rng.random() < 0.3 else {}
            desk.tell(peer, replace(first, judge_usage=(1, 70), **damage), *others)
    assert [len(group.rollouts) for group in desk.dispatcher.batch(0).groups] == [5] * 4
    assert desk.state.conserved
    recover(again := initial_state(config(), prompt_set()), None, desk.commit().journal)
    assert encode(again.state_dict()) == encode(desk.state.state_dict())
    assert spent(again, 0).judge_tokens == 70 * spent(again, 0).judge_calls > 0


def test_a_run_that_changes_to_groups_says_that_its_first_rewards_mean_nothing():
    desk = Desk(config())
    desk.training(producer())
    desk.dispatcher.judge_groups(("python:vote",))
    assert "verifier.group = true" in desk.state.record.rewards.problem(config())
    assert not desk_with_groups().state.record.rewards.problem(config())


def test_a_response_that_waits_for_its_group_has_not_stalled():
    desk, peer = desk_with_groups(), producer(slots=10)
    ids = [order.rollout_id for order in desk.orders(peer)]
    peer.renew_leases({ids[0]: 3}, 1000.0)
    assert [lease.rollout_id for lease in desk.dispatcher.stalled(peer, 1001.0)] == ids[5:]


@pytest.mark.parametrize(
    ("sections", "words"),
    [
        ({"run": {"recipe": "single"}}, "allows single rollouts"),
        ({"run": {"recipe": "reinforce_ada"}}, "samples in rounds"),
        ({"allocation": {"policy": "neyman", "design": "sequential"}}, "samples in rounds"),
        ({"learner": {"advantage": "remax"}}, "extra answers"),
        *(({"run": {"recipe": name}}, "") for name in ("recommended", "grpo", "dapo", "rloo", "raft_pp")),
    ],
)
def test_what_cannot_give_whole_groups_is_refused(sections, words):
    problem = group_problem(config(**{"allocation": {}} | sections), ["python:vote"])
    assert words in problem if words else not problem
