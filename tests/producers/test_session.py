"""A producer's session between a scripted engine and a scripted allocator, with real sockets and a real verifier."""

from __future__ import annotations

import threading
from pathlib import Path

import msgspec
import numpy as np
import pytest
import trio

from gvm_stream.allocator.types import Cancelled, Failed, Scored, Unscorable
from gvm_stream.config import (
    EvalSection,
    VerifierSection,
)
from gvm_stream.errors import ModelError, WeightsError
from gvm_stream.producers import engine_thread
from gvm_stream.producers.engines.base import EngineLoad
from gvm_stream.producers.weight_updates import LOAD_ATTEMPTS, TOLERANCE
from gvm_stream.stream.protocol import messages as m
from gvm_stream.stream.protocol.payload import unpack
from gvm_stream.verify.outages import watch
from tests.support.doubles import (
    ENDLESS,
    IMPOSSIBLE,
    text_tokens,
)
from tests.support.plain import plain_settings
from tests.support.sessions import FOR_EVER, MAX_TOKENS, order, staged
from tests.support.verifier_pool import FAULTS


async def test_every_order_ends_as_exactly_one_rollout(tmp_path: Path) -> None:
    async with staged(tmp_path) as stage:
        stage.health.waiting_for = "its engine"
        await stage.join(stage.weights(3))
        await stage.asked(version=3)
        while stage.health.absent():  # noqa: ASYNC110 (until the next heartbeat finds that it can take work)
            await trio.sleep(0.01)
        stage.allocator.say(
            m.Work(orders=(order(1, "42", "42"), order(2, "42", "43", attempt=1), order(3, IMPOSSIBLE))),
            m.Work(orders=(order(4, "much longer than the cap", "42"), order(-5, "7", "7"))),
        )
        found = await stage.rollouts(5)
        stage.allocator.say(m.Stop(reason="all done", final=True))
        assert await stage.allocator.receive() == m.Goodbye(reason="all done", generated_tokens=2 + 2 + MAX_TOKENS + 1)
    assert stage.result == "all done"
    rewards = {work: r.outcome.reward for work, r in found.items() if isinstance(r.outcome, Scored)}
    assert rewards == {1: 1.0, 2: 0.0, 4: 0.0, -5: 1.0}
    assert found[3].outcome == Failed(reason="the script says so", tokens=0)
    assert found[2].attempt == 1
    payload = unpack(found[1].payload)
    assert payload.tokens == text_tokens("42")
    assert payload.logprobs == np.full(2, -1.0, "<f4").tobytes()
    assert payload.spans == ((3, 0, 2),)
    assert [work for work, r in found.items() if isinstance(r.outcome, Scored) and r.outcome.truncated] == [4]


def with_question(prompt: str, response: str, level: int) -> float:
    return float((prompt, response) == ("What?", "42")) * level


async def test_a_reward_function_gets_the_question_and_the_columns_of_its_order(tmp_path: Path) -> None:
    verifier = VerifierSection(kind="python", function=f"{__name__}:with_question")
    async with staged(tmp_path, verifier=verifier, limit_s=180) as stage:
        await stage.join(stage.weights(0))
        await stage.asked(version=0)
        asked = msgspec.structs.replace(order(1, "42"), question="What?", columns='{"level": 3}', answer="any")
        stage.allocator.say(m.Work(orders=(asked,)))
        outcome = (await stage.rollouts(1))[1].outcome
        stage.allocator.say(m.Stop(reason="all done", final=True))
        await stage.allocator.receive()
    assert isinstance(outcome, Scored)
    assert outcome.reward == 3


async def test_work_cancelled_by_the_allocator_comes_back_and_unknown_work_is_passed_over(tmp_path: Path) -> None:
    async with staged(tmp_path, max_tokens=FOR_EVER) as stage:
        await stage.join(stage.weights(0))
        await stage.asked(version=0)
        stage.allocator.say(m.Work(orders=(order(1, ENDLESS), order(2, ENDLESS))), m.Cancel(works=(2, 99), reason="r"))
        outcome = (await stage.rollouts(1))[2].outcome
        assert isinstance(outcome, Cancelled)
        assert outcome.reason == "cancelled by the allocator"
        stage.allocator.say(m.Stop(reason="s", final=False))
        assert (await stage.rollouts(1)).keys() == {1}


async def test_work_that_was_taken_for_lost_and_is_ordered_again_ends_once_for_each_attempt(tmp_path: Path) -> None:
    """A hello said twice can make an order cross it: the allocator then takes for lost what is on its way."""
    async with staged(tmp_path, max_tokens=FOR_EVER) as stage:
        await stage.join(stage.weights(0))
        await stage.asked(version=0)
        stage.allocator.say(m.Work(orders=(order(1, ENDLESS), order(2, "ab"))))
        await stage.rollouts(1)
        stage.allocator.say(m.Work(orders=(order(1, "7", "7", attempt=1), order(3, "7", "7"))))
        ended: list[tuple[int, int, type]] = []
        while len(ended) < 3:
            message = await stage.allocator.receive()
            assert isinstance(message, m.RolloutReport)
            stage.allocator.say(m.Received(seq=message.seq))
            ended += [(r.rollout_id, r.attempt, type(r.outcome)) for r in message.rollouts]
        assert sorted(ended, key=repr) == [(1, 0, Cancelled), (1, 1, Scored), (3, 0, Scored)]
        stage.allocator.say(m.Stop(reason="s", final=True))
    assert stage.result == "s"


@pytest.mark.parametrize("how", ["stop", "leave"])
async def test_at_the_end_work_in_flight_goes_back_with_its_tokens_before_the_goodbye(tmp_path: Path, how: str) -> None:
    async with staged(tmp_path, max_tokens=FOR_EVER) as stage:
        await stage.join(stage.weights(0))
        await stage.asked(version=0)
        stage.allocator.say(m.Work(orders=tuple(order(work, ENDLESS) for work in range(1, 4))))
        await stage.running(3)
        if how == "stop":
            stage.allocator.say(m.Stop(reason="interrupted", final=False))
        else:
            stage.leave.set()
            # Before anything goes back: it would be handed out again to the same producer at once.
            assert await stage.allocator.receive() == m.Ask(slots=0, version=0)
        outcomes = [rollout.outcome for rollout in (await stage.rollouts(3)).values()]
        reason = "interrupted" if how == "stop" else "producer leaves"
        goodbye = await stage.allocator.receive()
    assert {type(outcome) for outcome in outcomes} == {Cancelled if how == "stop" else Failed}
    tokens = sum(outcome.tokens for outcome in outcomes)
    assert tokens >= 3
    assert goodbye == m.Goodbye(reason=reason, generated_tokens=tokens)
    assert stage.result == reason


async def test_an_order_that_crosses_the_shutdown_goes_back_too(tmp_path: Path) -> None:
    async with staged(tmp_path, max_tokens=FOR_EVER) as stage:
        await stage.join(stage.weights(0))
        await stage.asked(version=0)
        stage.allocator.say(m.Work(orders=(order(1, ENDLESS),)))
        stage.engine.after[3] = lambda: trio.from_thread.run_sync(stage.leave.set)
        stage.engine.after[4] = lambda: trio.from_thread.run_sync(
            stage.allocator.say, m.Work(orders=(order(2, ENDLESS),))
        )
        assert await stage.allocator.receive() == m.Ask(slots=0, version=0)
        found: dict[int, m.Rollout] = {}
        while not isinstance(message := await stage.allocator.receive(), m.Goodbye):
            assert isinstance(message, m.RolloutReport)
            stage.allocator.say(m.Received(seq=message.seq))
            found.update((rollout.rollout_id, rollout) for rollout in message.rollouts)
    assert found.keys() <= {1, 2}
    assert message.generated_tokens == sum(rollout.outcome.tokens for rollout in found.values())


async def test_a_restarted_allocator_receives_what_is_in_flight_and_gets_what_it_had_not_received(
    tmp_path: Path,
) -> None:
    async with staged(tmp_path, max_tokens=FOR_EVER) as stage:
        await stage.join(stage.weights(0))
        await stage.asked(version=0)
        stage.allocator.say(m.Work(orders=(order(1, "4", "4"), order(2, ENDLESS), order(3, "4", "4", attempt=2))))
        sent: list[m.RolloutReport] = []
        while sum(len(message.rollouts) for message in sent) < 2:
            message = await stage.allocator.receive()
            assert isinstance(message, m.RolloutReport)
            sent.append(message)
        stage.allocator.say(m.Unknown(), m.Unknown())
        hello = await stage.allocator.receive()
        assert isinstance(hello, m.Hello)
        assert hello.in_hand == {1: 0, 2: 0, 3: 2}
        stage.allocator.say(m.Welcome(run="r", next_step=0, settled=0, weights=stage.weights(1)))
        assert [await stage.allocator.receive() for _ in sent] == sent
        await stage.asked(version=0)
        assert await stage.allocator.receive() == m.Loaded(version=1)
        stage.allocator.say(m.Received(seq=sent[-1].seq))
        while not (isinstance(beat := await stage.allocator.receive_any(), m.Heartbeat) and beat.running.keys() == {2}):
            pass
        stage.allocator.say(m.Stop(reason="s", final=False))
        assert (await stage.rollouts(1)).keys() == {2}


async def test_rollouts_that_are_not_received_are_sent_again_and_stay_in_flight(tmp_path: Path) -> None:
    async with staged(tmp_path, silence_s=0.3) as stage:
        await stage.join(stage.weights(0))
        await stage.asked(version=0)
        stage.allocator.say(m.Work(orders=(order(1, "4", "4"),)))
        first = await stage.allocator.receive()
        while isinstance(again := await stage.allocator.receive_any(), m.Heartbeat):
            assert again.running.keys() == {1}
            stage.allocator.say(m.Alive())
        assert again == first
        stage.allocator.say(m.Received(seq=1), m.Stop(reason="s", final=True))


@pytest.mark.parametrize("how", ["stop", "leave"])
async def test_a_shutdown_waits_no_longer_than_the_silence_for_an_allocator_that_is_gone(
    tmp_path: Path, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with staged(tmp_path, silence_s=0.3, max_tokens=FOR_EVER) as stage:
        await stage.join(stage.weights(0))
        await stage.asked(version=0)
        stage.allocator.say(m.Work(orders=(order(1, ENDLESS), order(2, ENDLESS))))
        await stage.running(2)
        if how == "stop":
            stage.allocator.say(m.Stop(reason="s", final=True), m.Stop(reason="said again after a hello", final=True))
        stage.leave.set()
        await stage.ended.wait()
    assert stage.result in ("s", "producer leaves")
    assert caplog.messages.count("the allocator has not said that it has 2 rollouts; they count as lost") == 1


async def test_the_first_weights_are_waited_for_and_newer_ones_are_followed(tmp_path: Path) -> None:
    async with staged(tmp_path) as stage:
        await stage.join(None)
        while getattr(await stage.allocator.receive_any(), "waiting_for", "") != "the learner's first weights":
            pass
        stage.allocator.say(m.NewWeights(weights=stage.weights(0)))
        await stage.asked(version=0)
        stage.allocator.say(m.NewWeights(weights=stage.weights(1)))
        assert await stage.allocator.receive() == m.Loaded(version=1)
        assert stage.engine.version == 1
        stage.allocator.say(m.Stop(reason="s", final=True))


async def test_newest_weights_win(tmp_path: Path) -> None:
    async with staged(tmp_path) as stage:
        await stage.join(stage.weights(0))
        await stage.asked(version=0)
        stage.allocator.say(*(m.NewWeights(weights=stage.weights(version)) for version in range(1, 30)))
        versions = [0]
        while versions[-1] < 29:
            message = await stage.allocator.receive()
            assert isinstance(message, m.Loaded)
            versions.append(message.version)
        assert versions == sorted(set(versions))
        assert len(stage.engine.loaded) == len(versions) < 30
        stage.allocator.say(m.Stop(reason="s", final=True))


async def test_newer_weights_end_the_wait_after_a_failed_load(tmp_path: Path) -> None:
    async with staged(tmp_path, heartbeat_s=1000) as stage:
        await stage.join(stage.weights(0))
        await stage.asked(version=0)
        stage.engine.unloadable = {1}
        stage.allocator.say(m.NewWeights(weights=stage.weights(1)), m.Work(orders=(order(1, "4", "4"),)))
        assert unpack((await stage.rollouts(1))[1].payload).spans == ((0, 0, 1),)
        stage.allocator.say(m.NewWeights(weights=stage.weights(2)))
        assert await stage.allocator.receive() == m.Loaded(version=2)
        stage.allocator.say(m.Stop(reason="s", final=True))


async def test_many_versions_that_fail_within_a_heartbeat_do_not_end_the_producer(tmp_path: Path) -> None:
    good = 2 * LOAD_ATTEMPTS
    async with staged(tmp_path, heartbeat_s=1000) as stage:
        await stage.join(stage.weights(0))
        await stage.asked(version=0)
        stage.engine.unloadable = set(range(1, good))
        for version in range(1, good):
            stage.allocator.say(m.NewWeights(weights=stage.weights(version)))
            stage.allocator.say(m.Work(orders=(order(version, "4", "4"),)))
            await stage.rollouts(1)
        stage.allocator.say(m.NewWeights(weights=stage.weights(good)))
        assert await stage.allocator.receive() == m.Loaded(version=good)
        stage.allocator.say(m.Stop(reason="s", final=True))


async def test_weights_that_the_engine_asks_for_are_fetched_again_after_a_fault(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with staged(tmp_path, max_tokens=FOR_EVER, heartbeat_s=1000) as stage:
        await stage.join(stage.weights(0))
        await stage.asked(version=0)
        stage.weights(0, there=False)
        stage.engine.wants_weights = True
        stage.allocator.say(m.Work(orders=(order(1, ENDLESS),)))
        while "cannot be read" not in caplog.text:  # noqa: ASYNC110 (the log has no event to wait for)
            await trio.sleep(0.01)
        stage.engine.wants_weights = False
        stage.allocator.say(m.NewWeights(weights=stage.weights(0)))  # ends the wait before the next attempt
        while await stage.allocator.receive() != m.Loaded(version=0):
            pass
        stage.allocator.say(m.Stop(reason="s", final=True))
        await stage.rollouts(1)
    assert len(stage.engine.loaded) == 2


@pytest.mark.parametrize("cause", ["file", "engine"])
async def test_loads_that_keep_failing_end_the_producer_with_the_reason(
    tmp_path: Path, cause: str, monkeypatch
) -> None:
    async with staged(tmp_path, heartbeat_s=0.02) as stage:
        monkeypatch.setattr(
            "gvm_stream.stream.weights.checksums.WeightsGone", WeightsError
        )  # for which it would wait longer
        await stage.join(stage.weights(0))
        await stage.asked(version=0)
        stage.engine.unloadable = {1}
        stage.allocator.say(m.NewWeights(weights=stage.weights(1, there=cause == "engine")))
    assert isinstance(stage.result, ModelError)
    reason = "cannot be loaded" if cause == "engine" else "cannot be read: No such file or directory"
    assert f"{LOAD_ATTEMPTS} times in a row" in str(stage.result)
    assert reason in str(stage.result)
    assert stage.engine.version == 0
    assert stage.engine.closed


async def test_a_load_that_hangs_ends_the_producer_and_its_engine_is_left_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine_thread, "CLOSE_S", 0.2)
    hangs = threading.Event()

    def load(path: Path, version: int) -> None:
        hangs.wait()

    async with staged(tmp_path, progress_s=0.3) as stage:
        await stage.join(stage.weights(0))
        await stage.asked(version=0)
        stage.engine.load_weights = load  # type: ignore[method-assign]
        stage.allocator.say(m.NewWeights(weights=stage.weights(1)))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stage.answer_heartbeats)  # or the allocator's silence would end the session first
            await stage.ended.wait()
            nursery.cancel_scope.cancel()
    assert isinstance(stage.result, ModelError)
    assert str(stage.result) == "the engine has not taken the weights of version 1 for 0.3 s"
    assert not stage.engine.closed
    hangs.set()


async def test_an_engine_that_dies_gives_its_work_back_and_ends_the_producer(tmp_path: Path) -> None:
    async with staged(tmp_path, max_tokens=FOR_EVER) as stage:
        await stage.join(stage.weights(0))
        await stage.asked(version=0)

        def explode() -> None:
            raise RuntimeError("device lost")

        stage.engine.after[stage.engine.steps + 5] = explode
        stage.allocator.say(m.Work(orders=(order(1, ENDLESS), order(2, ENDLESS))))
        outcomes = [rollout.outcome for rollout in (await stage.rollouts(2)).values()]
    assert all(isinstance(o, Failed) and o.reason == "the engine died: device lost" for o in outcomes)
    assert isinstance(stage.result, ModelError)
    assert str(stage.result) == "the engine died: device lost"


async def test_a_producer_all_of_whose_work_waits_for_verdicts_says_so(tmp_path: Path) -> None:
    hangs = VerifierSection(kind="python", function="tests.support.verifier_faults:misbehave", timeout_s=0.5)
    async with staged(tmp_path, verifier=hangs) as stage:
        await stage.join(stage.weights(0))
        await stage.asked(version=0)
        stage.allocator.say(m.Work(orders=(order(1, "hang", "4"),)))
        waiting_for = ""
        while waiting_for != "verdicts":
            message = await stage.allocator.receive_any()
            waiting_for = message.waiting_for if isinstance(message, m.Heartbeat) else waiting_for
        assert isinstance((await stage.rollouts(1))[1].outcome, Unscorable)
        stage.allocator.say(m.Stop(reason="enough", final=True))
    value_of = stage.metrics.registry.get_sample_value
    assert value_of("gvm_unscorable_total", {"cause": "timeout"}) == 1
    assert (value_of("gvm_producer_wait_seconds_total", {"reason": "verdicts"}) or 0) > 0


async def test_an_engine_that_does_not_give_the_learners_logprobs_hands_its_work_back_and_takes_none(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with staged(tmp_path, max_tokens=FOR_EVER, heartbeat_s=0.3) as stage:
        await stage.join(stage.weights(0, canary=-1.0))
        await stage.asked(version=0)
        stage.engine.scores = {1: -1.0 - 2 * TOLERANCE["float32"]}  # half loaded, say
        stage.allocator.say(m.Work(orders=(order(1, ENDLESS), order(2, ENDLESS))))
        await stage.running(2)
        stage.allocator.say(m.NewWeights(weights=stage.weights(1, canary=-1.0)))
        assert await stage.allocator.receive() == m.Ask(slots=0, version=1)
        outcomes = [rollout.outcome for rollout in (await stage.rollouts(2)).values()]
        reason = (
            "with the weights of version 1 the engine's log-probs of the canary differ from the learner's by "
            "0.002 nats on average, at most 0.001 are expected (producer.canary_tolerance sets this limit)"
        )
        assert {(type(outcome), outcome.reason) for outcome in outcomes if isinstance(outcome, Failed)} == {
            (Failed, reason)
        }
        stage.allocator.say(m.Work(orders=(order(3, "4", "4"),)))  # it crossed our asking for none
        (back,) = (await stage.rollouts(1)).values()
        assert back.outcome == Failed(reason=reason, tokens=0)
        assert stage.metrics.registry.get_sample_value("gvm_engine_quarantined") == 1
        stage.engine.scores = {}  # the next attempt loads them whole
        await stage.asked(version=1)
        assert stage.metrics.registry.get_sample_value("gvm_engine_quarantined") == 0
        stage.allocator.say(m.Work(orders=(order(4, "4", "4"),)))
        assert isinstance((await stage.rollouts(1))[4].outcome, Scored)
        stage.allocator.say(m.Stop(reason="s", final=True))
    assert f"quarantined: {reason}" in caplog.messages


async def test_an_engine_that_stays_wrong_ends_its_producer_with_the_figures(tmp_path: Path) -> None:
    async with staged(tmp_path, heartbeat_s=0.02) as stage:
        stage.engine.scores = {0: -3.0}
        await stage.join(stage.weights(0, canary=-1.0))
        await stage.ended.wait()
    assert isinstance(stage.result, ModelError)
    assert f"weights could not be updated {LOAD_ATTEMPTS} times in a row: quarantined: " in str(stage.result)
    assert "by 2 nats" in str(stage.result)


async def test_orders_asked_for_follow_what_the_engine_can_keep_running(tmp_path: Path) -> None:
    async with staged(tmp_path) as stage:
        stage.engine.fullness = EngineLoad(running=2, waiting=2, cache_used=0.4, preemptions=3)
        await stage.join(stage.weights(0))
        await stage.asked(version=0)
        assert await stage.allocator.receive() == m.Ask(slots=3, version=0)  # two, and one at hand
        assert await stage.allocator.receive() == m.Ask(slots=4, version=0)  # nothing put back since
        assert await stage.allocator.receive() == m.Ask(slots=5, version=0)
        stage.allocator.say(m.Stop(reason="s", final=True))


async def test_evaluations_have_their_own_sampling(tmp_path: Path) -> None:
    async with staged(
        tmp_path, max_tokens=9, evaluation=plain_settings(EvalSection, temperature=0.6, top_p=0.9, max_tokens=20)
    ) as stage:
        asked, submit = {}, stage.engine.submit

        def noting(request) -> None:
            asked[request.id] = request.temperature, request.top_p, request.max_tokens, request.judged.max_tokens
            submit(request)

        stage.engine.submit = noting
        await stage.join(stage.weights(0))
        await stage.asked(version=0)
        stage.allocator.say(m.Work(orders=(order(1, "42"), order(-1, "42"))))
        await stage.rollouts(2)
        stage.allocator.say(m.Stop(reason="s", final=True))
    assert asked == {1: (1.0, 1.0, 9, 9), -1: (0.6, 0.9, 20, 20)}


async def test_responses_are_held_in_an_outage_and_then_scored_or_returned(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(watch, "NOTICE_S", 0)
    monkeypatch.setattr(watch, "FIRST_PAUSE_S", 0.01)
    service = tmp_path / "service"
    service.write_text("1")

    async def held(*works: int) -> m.Heartbeat:
        service.unlink()
        stage.allocator.say(m.Work(orders=tuple(order(work, "needs", str(service)) for work in works)))
        while True:
            beat = await stage.allocator.receive_any()
            assert not isinstance(beat, m.RolloutReport)
            if isinstance(beat, m.Heartbeat) and beat.outage and {*beat.advancing} == {*works}:
                return beat

    async def outcome() -> object:
        while not isinstance(report := await stage.allocator.receive(), m.RolloutReport):
            pass
        stage.allocator.say(m.Received(seq=report.seq))
        (rollout,) = report.rollouts
        assert rollout.outcome.tokens >= len("needs")
        return rollout.rollout_id, type(rollout.outcome)

    async with staged(tmp_path, verifier=FAULTS, limit_s=60) as stage:
        await stage.join(stage.weights(0))
        await stage.asked(0)
        stage.allocator.say(m.Work(orders=(order(1, "needs", str(service)),)))
        assert await outcome() == (1, Scored)
        beat = await held(2, 3)
        assert "FileNotFoundError" in beat.outage.reason
        assert (beat.version, beat.slots > 0, beat.verifier.verdicts, stage.health.waiting_for) == (0, True, 1, "")
        stage.allocator.say(m.Cancel(works=(2,), reason="not needed"))
        assert await outcome() == (2, Cancelled)
        service.write_text("1")
        assert await outcome() == (3, Scored)
        await held(4)
        stage.leave.set()
        assert await outcome() == (4, Failed)
