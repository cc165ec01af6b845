"""Measured costs: what they are, which side sets the pace, and that a resumed run plans with the same ones."""

import math

import msgspec
import pytest

from gvm_stream.broker.costs.meter import CostMeter
from gvm_stream.broker.resume.recovery import initial_state, recover
from gvm_stream.broker.storage.journal import CostsMeasured, decode_entry
from gvm_stream.stream.protocol import messages as m
from tests.support.desk import Desk, producer
from tests.support.scripted_peers import config, done, prompt_set, rollout_of

STATS = done(m.Batch(step=0, groups=()), 1).stats


def heartbeat(batches, *, verdict=0.001, prefilled=500, shared=0, idle=0.0):
    engine = m.EngineTime(
        prefill_seconds=0.002 * prefilled * batches,
        prefilled_tokens=prefilled * batches,
        decode_seconds=3.0 * batches,
        generated_tokens=600 * batches,
        shared_tokens=shared * batches,
    )
    return m.Heartbeat(
        episodes=m.EpisodeTime(episodes=64 * batches, wait_seconds=32 * idle * batches, idle_seconds=idle * batches),
        engine=engine,
        verifier=m.VerifierTime(seconds=verdict * 64 * batches, verdicts=64 * batches, workers=2),
    )


def measured(*, training=1.0, producers=1, overlap=True, **of_producer):
    """Ten batches of 20 s, in which half of the learner's tokens are a common prefix."""
    meter = CostMeter(overlap=overlap, prompt_token_cost=0.1)
    stats = msgspec.structs.replace(STATS, wait_seconds=20 - training, pass_seconds=0.8 * training, computed_tokens=400)
    for batch in range(10):
        for number in range(producers):
            meter.observe_heartbeat(f"p{number}", heartbeat(batch, **of_producer))
        costs = meter.committed(stats, 200, 20.0 * batch)
    return costs


def test_each_cost_is_the_time_of_its_own_work():
    costs = measured(training=10)
    found = costs.prompt_token, costs.generated_token, costs.verdict, costs.trained_token
    assert found == pytest.approx((0.002, 0.005, 0.001, 0.02))
    assert costs.delays.batch == pytest.approx(6, rel=0.05)


@pytest.mark.parametrize(
    ("given", "side"), [({}, "generation"), ({"training": 12}, "training"), ({"verdict": 0.5}, "verification")]
)
def test_the_busiest_side_sets_the_pace(given, side):
    assert measured(**given).pace[side] > 0.95


def test_only_the_side_that_sets_the_pace_delays_the_run_unless_they_take_turns():
    assert measured(training=12).delays.generated_token < 0.02 * 0.005
    assert measured(training=12, overlap=False).delays.generated_token == pytest.approx(0.005)
    assert measured(producers=2).delays.generated_token == pytest.approx(0.005 / 2, rel=0.01)


def test_subsampling_counts_sampling_in_full_and_training_unless_the_learner_would_only_wait():
    busy, idle = measured(training=12).totals, measured(training=2).totals
    assert (busy.generated_token, busy.trained_token) == pytest.approx((0.005, 0.024))
    assert (idle.generated_token, idle.trained_token) == (pytest.approx(0.005), 0)
    assert measured(training=12, verdict=1).totals.trained_token == 0
    assert measured(training=2, overlap=False).totals.trained_token == pytest.approx(0.004)


def test_a_rollout_costs_its_share_of_the_time_that_the_engine_idles_for_episodes():
    costs = measured(training=6, idle=16)
    assert measured(training=6).pace["generation"] < 0.2 < 0.95 < costs.pace["generation"]
    found = costs.episode, costs.batch_seconds["episodes"], costs.delays.verdict
    assert found == pytest.approx((8, 16, 16 / 64), rel=0.15)


def test_shared_tokens_count_in_the_mean_of_generated_ones_and_make_no_prompt_token_cheaper():
    costs = measured(prefilled=0, shared=450)
    assert (costs.computed_share, costs.generated_token, costs.prompt_token) == pytest.approx((0.25, 0.005, 0.1 * 0.02))


def test_an_engine_that_counts_no_prompt_tokens_has_the_configured_ratio():
    assert measured(prefilled=0).prompt_token == pytest.approx(0.1 * 0.005)


@pytest.mark.parametrize("seconds", [math.nan, math.inf, -1.0])
def test_reports_that_cannot_be_true_are_ignored(seconds):
    meter = CostMeter(overlap=True, prompt_token_cost=0.1)
    meter.observe_heartbeat("p", msgspec.structs.replace(heartbeat(0), engine=m.EngineTime(decode_seconds=seconds)))
    for batch in range(4):
        meter.observe_heartbeat("p", heartbeat(batch))
        meter.observe_heartbeat(
            "p", msgspec.structs.replace(heartbeat(batch), engine=m.EngineTime(decode_seconds=seconds))
        )
        costs = meter.committed(STATS, 200, 20.0 * batch)
    assert costs.generated_token == pytest.approx(0.005)


@pytest.mark.parametrize("returns", [True, False])
def test_an_outage_of_the_reward_changes_no_cost(returns):
    meter, replace = CostMeter(overlap=True, prompt_token_cost=0.1), msgspec.structs.replace
    stats = replace(STATS, wait_seconds=19.0, pass_seconds=0.8, computed_tokens=400)
    found, name = [], "p"
    for batch in range(9):
        beat, waited = heartbeat(batch), 60.0 * min(max(batch - 3, 0), 3)
        beat = replace(beat, verifier=replace(beat.verifier, seconds=beat.verifier.seconds + waited))
        meter.observe_heartbeat(name, beat)
        if batch == 4:
            meter.observe_heartbeat(name, m.Heartbeat(outage=m.RewardOutage(reason="connection refused")))
        found.append(meter.committed(stats, 200, 20.0 * batch + waited))
        if batch == 4 and not returns:
            meter.forget(name)
            name = "q"
    assert found[4:7] == [None] * 3
    assert found[-1].pace == pytest.approx(found[3].pace)
    assert msgspec.to_builtins(found[-1].delays) == pytest.approx(msgspec.to_builtins(found[3].delays))


@pytest.mark.parametrize("trained_of_four", [1, 4])
def test_only_trained_rollouts_count_as_trained_tokens(trained_of_four):
    """A token takes the learner 1 ms, and the prompts share 2,000."""
    desk, peer, replace = Desk(config(rollouts_per_prompt=4)), producer(), msgspec.structs.replace
    desk.state.allocator.set_prompt_tokens(desk.state.allocator.prompts.ids, [10] * 40)
    tokens = 2000 + 2 * (10 + 200 * trained_of_four)
    stats = replace(STATS, computed_tokens=tokens, pass_seconds=tokens / 1000, wait_seconds=20 - tokens / 1000)
    for step in range(3):
        fates = {"trained": (), "zero_signal": ()}
        for number, order in enumerate(sorted(desk.training(peer), key=lambda order: order.prompt)):
            desk.tell(peer, rollout_of(order, reward=float(number % 4 == 0), tokens=200, version=step))
            fates["trained" if number % 4 < trained_of_four else "zero_signal"] += (order.rollout_id,)
        desk.dispatcher.costs.observe_heartbeat(peer.key, heartbeat(step))
        peer.version = step + 1
        result = replace(done(desk.dispatcher.batch(step), peer.version), fates=fates, stats=stats)
        desk.dispatcher.commit(result, 20.0 * step)
    delays = desk.state.costs.delays
    assert (delays.trained_token, delays.batch) == pytest.approx((0.001, 2))
    assert delays.trained_failures == (trained_of_four == 4)


def train(desk, peer, batches):
    for step in range(batches):
        while desk.dispatcher.batch(step) is None:
            orders = desk.training(peer)
            desk.tell(peer, *(rollout_of(one, reward=float(one.rollout_id % 3 == 0), version=step) for one in orders))
        desk.dispatcher.costs.observe_heartbeat(peer.key, heartbeat(step))
        desk.dispatcher.commit(done(desk.dispatcher.batch(step), step + 1), 5.0 * step)
        peer.version = step + 1


@pytest.mark.parametrize("cost", ["seconds", "tokens"])
def test_the_journal_and_the_snapshot_restore_the_costs_and_the_plans(cost):
    settings = config(steps=20, per_step=8, policy="elimination", cost=cost, options={"choose_size": True})
    desk = Desk(settings)
    train(desk, producer(), 8)
    changes = desk.dispatcher.take_changes(snapshot=True)
    assert sum(isinstance(decode_entry(entry), CostsMeasured) for entry in changes.journal) == 7
    assert (desk.state.allocator.planner.costs is not None) == (cost == "seconds")
    for saved in ((None, changes.journal), (changes.snapshot, [])):
        state = initial_state(settings, prompt_set())
        recover(state, *saved)
        assert msgspec.msgpack.encode(state.state_dict()) == changes.snapshot


def left_out(desk, batches):
    """Train on batches in which nine rollouts in ten succeed, and return the ids of those that are left out."""
    peer, found = producer(), []
    for step in range(batches):
        while (batch := desk.dispatcher.batch(step)) is None:
            orders = desk.training(peer)
            desk.tell(peer, *(rollout_of(one, reward=float(one.rollout_id % 10 > 0), version=step) for one in orders))
        own = {one.rollout_id: one.left_out is True for group in batch.groups for one in group.rollouts}
        fates = {name: tuple(one for one in own if own[one] == out) for name, out in (("trained", 0), ("left_out", 1))}
        stats = msgspec.structs.replace(STATS, pass_seconds=4.0, computed_tokens=100)
        desk.dispatcher.costs.observe_heartbeat(peer.key, heartbeat(step))
        desk.dispatcher.commit(msgspec.structs.replace(done(batch, step + 1), fates=fates, stats=stats), 5.0 * step)
        peer.version, found = step + 1, [*found, *fates["left_out"]]
    return found


def test_a_replay_of_the_journal_leaves_out_the_same_rollouts():
    settings = config(steps=20, per_step=8, policy="adaptive")
    desk = Desk(settings)
    assert desk.state.allocator.account.rollouts["left_out"] == 0 < len(ids := left_out(desk, 10))
    assert (desk.state.allocator.account.rollouts["left_out"], desk.state.conserved) == (len(ids), True)
    changes = desk.dispatcher.take_changes(snapshot=True)
    for saved in ((None, changes.journal), (changes.snapshot, [])):
        state = initial_state(settings, prompt_set())
        recover(state, *saved)
        assert msgspec.msgpack.encode(state.state_dict()) == changes.snapshot


@pytest.mark.parametrize("key", ["kl_coefficient", "entropy_bonus"])
def test_nothing_is_left_out_if_the_learner_trains_on_every_rollout_anyway(key):
    settings, replace = config(steps=20, per_step=8, policy="adaptive"), msgspec.structs.replace
    assert not left_out(Desk(replace(settings, learner=replace(settings.learner, **{key: 0.01}))), 10)


def test_the_first_batch_waits_for_the_evaluation_and_starts_from_its_accuracy():
    desk, peer = Desk(config(policy="elimination")), producer()
    evaluation = desk.orders(peer)
    assert {order.rollout_id < 0 for order in evaluation} == {True}
    desk.tell(peer, *(rollout_of(order, reward=0.0) for order in evaluation))
    assert desk.state.allocator.explain(desk.orders(peer)[0].prompt).acceptance < 0.25


def test_a_greedy_evaluation_says_nothing_of_training_and_is_not_waited_for():
    settings = config(policy="elimination")
    desk = Desk(msgspec.structs.replace(settings, eval=msgspec.structs.replace(settings.eval, temperature=0.0)))
    assert {order.rollout_id < 0 for order in desk.orders(producer())} == {True, False}
