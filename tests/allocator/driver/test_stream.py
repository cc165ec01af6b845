"""`stream_batches` under asyncio and trio, both in virtual time."""

import asyncio
import functools
import math
import random
import selectors
import weakref

import anyio
import msgspec
import numpy as np
import pytest
import trio.testing

from gvm_stream.allocator import DeadEngineError, Disposition, OnlineAllocator, RolloutResult, Settings, stream_batches

SEQUENTIAL = {"design": "sequential", "options": {"round_size": 2}, "rounds_ahead": 1}
DESIGNS = pytest.mark.parametrize("design", [{}, SEQUENTIAL], ids=["planned", "sequential"])


class JumpingSelector(selectors.DefaultSelector):
    now = 0.0

    def jump(self, seconds):
        self.now += seconds

    def select(self, timeout=None):
        assert timeout is not None, "all tasks wait forever"
        self.jump(timeout)
        return super().select(0)


def run_virtually(backend, main):
    if backend == "trio":
        trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
        return
    loop = asyncio.SelectorEventLoop(selector := JumpingSelector())
    loop.time, loop.jump = lambda: selector.now, selector.jump
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(main())


def on_both(test):
    @pytest.mark.parametrize("backend", ["asyncio", "trio"])
    @functools.wraps(test)
    def run(backend, **arguments):
        run_virtually(backend, functools.partial(test, backend, **arguments))

    return run


class Response:
    def __init__(self, prompt, reward):
        self.prompt, self.reward = prompt, reward


class Engine:
    """Takes 1 to 2 s for a rollout. While `broken(prompt)` is true, it raises or hangs."""

    def __init__(self, broken=lambda prompt: False, fault="raises"):
        self.broken, self.fault, self.random = broken, fault, random.Random(0)
        self.calls = self.running = self.most = self.finished = 0
        self.responses = weakref.WeakSet()

    async def __call__(self, prompt):
        self.calls, self.running = self.calls + 1, self.running + 1
        self.most = max(self.most, self.running)
        try:
            if self.broken(prompt):
                await anyio.sleep(math.inf if self.fault == "hangs" else 0)
                raise ConnectionError("refused")
            await anyio.sleep(1 + self.random.random())
        finally:
            self.running -= 1
        self.finished += 1
        self.responses.add(response := Response(prompt, self.random.random() < 0.5))
        return RolloutResult(response.reward, response, tokens=np.int64(7))


def new(prompts=8, **settings):
    allocator = OnlineAllocator(Settings(**{"policy": "neyman", "prompts_per_step": 4, "steps": 4} | settings), seed=0)
    allocator.add(map(str, range(prompts)))
    return allocator


async def collect(allocator, rollout, **options):
    async with stream_batches(allocator, rollout, **options) as batches:
        return [batch async for batch in batches]


def returning(value):
    async def rollout(prompt):
        return value

    return rollout


def assert_at_rest(allocator, engine):
    assert engine.running == allocator.ledger.num_running == allocator.account.rollouts[Disposition.PENDING] == 0
    assert allocator.ledger.conserved()


@on_both
@pytest.mark.parametrize(
    "settings",
    [{}, SEQUENTIAL, SEQUENTIAL | {"on_close": "drain"}, {"policy": "dapo"}, {"policy": "elimination"}],
    ids=["planned", "sequential", "drain", "dapo", "elimination"],
)
async def test_responses_come_back_in_their_batches(backend, settings):
    allocator, engine = new(**settings), Engine()
    batches = await collect(allocator, engine, concurrency=5)
    assert [batch.step for batch in batches] == [0, 1, 2, 3]
    assert all((r.prompt, r.reward) == (r.response.prompt, r.response.reward) for b in batches for r in b.rollouts)
    assert allocator.account.tokens[Disposition.TRAINED] == sum(7 for b in batches for r in b.rollouts if r.factor)
    assert engine.most == 5
    assert_at_rest(allocator, engine)


@on_both
async def test_factors_give_the_mean_leave_one_out_gradient(backend):
    (batch,) = await collect(new(policy="uniform", steps=1), Engine())
    for one in batch.rollouts:
        others = [r.reward for r in batch.rollouts if r.prompt == one.prompt and r is not one]
        assert one.factor == pytest.approx((one.reward - np.mean(others)) / 32)


@on_both
async def test_groups_grow_and_their_spare_rollouts_are_cancelled(backend):
    batches = await collect(new(**SEQUENTIAL), engine := Engine())
    assert max(len(group.members) for batch in batches for group in batch.groups) > 4
    assert engine.finished < engine.calls


@on_both
@pytest.mark.parametrize("reward", [1.0, True, np.True_, np.float32(1)], ids=repr)
async def test_a_bare_reward_is_enough(backend, reward):
    (batch,) = await collect(new(steps=1), returning(reward))
    assert {(repr(r.reward), r.response) for r in batch.rollouts} == {("1.0", None)}


@on_both
@pytest.mark.parametrize("missing", [None, np.float32("nan")])
async def test_batches_without_a_verdict_are_skipped_but_not_forever(backend, missing):
    async def rollout(prompt):
        return missing if prompt == "0" else 1.0

    assert [b.groups[0].prompt for b in await collect(new(2, prompts_per_step=1), rollout)] == ["1", "1"]
    with pytest.raises(DeadEngineError, match="10 batches in a row have no verdict"):
        await collect(new(steps=None), returning(missing))


@on_both
@pytest.mark.parametrize("max_lag", [0, 2])
async def test_sampling_overlaps_training_up_to_the_lag(backend, max_lag):
    async with stream_batches(new(policy="uniform", max_lag=max_lag), engine := Engine()) as batches:
        async for batch in batches:
            await anyio.sleep(100)
            assert engine.finished == 32 * min(batch.step + 1 + max_lag, 4)
            assert {r.lag for r in batch.rollouts} == {min(batch.step, max_lag)}


@on_both
async def test_a_blocking_training_step_kills_no_rollout(backend):
    clock = trio.lowlevel.current_clock() if backend == "trio" else asyncio.get_running_loop()
    async with stream_batches(new(policy="uniform"), engine := Engine(), concurrency=9, timeout_s=3) as batches:
        async for batch in batches:
            assert engine.running or batch.step == 3
            clock.jump(100)
    assert engine.calls == engine.finished == 128


@on_both
@DESIGNS
@pytest.mark.parametrize("fault", ["raises", "hangs"])
@pytest.mark.parametrize(("bad", "concurrency"), [(1, 1), (9, 64)])
async def test_bad_prompts_are_no_dead_engine(backend, design, fault, bad, concurrency, caplog):
    allocator = new(20, prompts_per_step=20, steps=1, max_attempts=2, max_rollouts=10, **design)
    engine = Engine(lambda prompt: int(prompt) < bad, fault)
    (batch,) = await collect(allocator, engine, concurrency=concurrency, timeout_s=3)
    assert {int(group.prompt) for group in batch.groups} == set(range(bad, 20))
    assert bad > 1 or allocator.quarantined == ["0"]
    assert engine.most <= concurrency
    assert "giving up a rollout of '0'" in caplog.text


@on_both
@DESIGNS
@pytest.mark.parametrize(("fault", "cause"), [("raises", ConnectionError), ("hangs", TimeoutError)])
@pytest.mark.parametrize(("prompts", "dies_at"), [(1, 0), (8, 1)])
async def test_a_dead_engine_raises_with_the_cause_and_blames_no_prompt(
    backend, design, fault, cause, prompts, dies_at
):
    allocator, engine = new(prompts, **design), Engine(lambda _: anyio.current_time() >= dies_at, fault)
    with pytest.raises(DeadEngineError, match=cause.__name__) as caught:
        await collect(allocator, engine, timeout_s=5)
    assert isinstance(caught.value.__cause__, cause)
    assert 30 <= anyio.current_time() < 60
    assert allocator.quarantined == []
    assert_at_rest(allocator, engine)
    assert (await collect(allocator, Engine()))[-1].step == 3


@on_both
@pytest.mark.parametrize("fault", ["raises", "hangs"])
@pytest.mark.parametrize("start", [0, 1.5])
async def test_an_outage_loses_no_rollout(backend, fault, start):
    engine = Engine(lambda _: start <= anyio.current_time() < 20, fault)
    batches = await collect(new(policy="uniform"), engine, concurrency=16, timeout_s=3)
    assert [len(batch.rollouts) for batch in batches] == [32] * 4


class BusyEngine:
    """Takes 1 to 5 times `seconds` for a rollout. It refuses `bad` prompts, and all while `full(self)` is true."""

    def __init__(self, full, seconds=2, latency=0.002, bad=()):
        self.full, self.seconds, self.latency, self.bad = full, seconds, latency, bad
        self.random, self.calls, self.running, self.accepted = random.Random(0), 0, 0, 0

    async def __call__(self, prompt):
        self.calls += 1
        await anyio.sleep(self.latency)
        if prompt in self.bad or self.full(self):
            raise ConnectionError("refused")
        self.running, self.accepted = self.running + 1, self.accepted + 1
        await anyio.sleep(self.seconds * self.random.uniform(1, 5))
        self.running -= 1
        return self.random.random() < 0.5


BUSY = {
    "full": {"full": lambda engine: engine.running >= 24},
    "one at a time": {"full": lambda engine: engine.running, "seconds": 0.2},
    "slow to refuse": {"full": lambda engine: engine.running >= 24, "latency": 0.3},
    "slower than the patience": {"full": lambda engine: engine.running >= 24, "seconds": 40},
    "draining": {"full": lambda _: anyio.current_time() % 20 > 8},
    "rate limit": {"full": lambda engine: engine.accepted > 3 * anyio.current_time()},
    "at random": {"full": lambda engine: engine.random.random() < 0.4},
}


@on_both
@pytest.mark.parametrize("kind", BUSY)
@pytest.mark.parametrize(("bad", "max_attempts"), [([], 1), (["0"], 3)])
async def test_a_busy_engine_loses_no_rollout_and_hides_no_bad_prompt(backend, kind, bad, max_attempts):
    allocator = new(24, policy="uniform", prompts_per_step=8, steps=3, max_attempts=max_attempts)
    batches = await collect(allocator, engine := BusyEngine(**BUSY[kind], bad=bad))
    assert sum(len(batch.rollouts) for batch in batches) == 8 * (24 - len(bad))
    assert allocator.quarantined == bad
    assert_at_rest(allocator, engine)


@on_both
@pytest.mark.parametrize("limit", ["KV cache", "tokens per second", "slots of a replica"])
async def test_an_engine_that_has_room_only_for_some_prompts_loses_no_rollout(backend, limit):
    rng, running, admitted = random.Random(0), [], []

    def tokens(prompts):
        return sum(1 if prompt % 5 else 8 for prompt in prompts)

    async def rollout(prompt):
        await anyio.sleep(0.005)
        prompt, now = int(prompt), anyio.current_time()
        full = {
            "KV cache": tokens([*running, prompt]) > 32,
            "tokens per second": tokens([prompt, *(one for at, one in admitted[-10:] if at > now - 1)]) > 10,
            "slots of a replica": sum(bool(one % 8) == bool(prompt % 8) for one in running) >= 8,
        }
        if full[limit] or prompt == 1:
            raise ConnectionError(f"503, request {rng.getrandbits(64):x}")
        running.append(prompt)
        admitted.append((now, prompt))
        await anyio.sleep(rng.uniform(1, 5))
        running.remove(prompt)
        return 1.0

    batches = await collect(allocator := new(32, policy="uniform", prompts_per_step=8), rollout)
    assert (sum(len(batch.rollouts) for batch in batches), allocator.quarantined) == (8 * 31, ["1"])


@on_both
async def test_scattered_failures_do_not_slow_the_stream_down(backend):
    rng = random.Random(0)

    async def rollout(prompt):
        if rng.random() < 0.05:
            raise ConnectionResetError
        await anyio.sleep(0.1)
        return 1.0

    await collect(new(64, policy="uniform", prompts_per_step=16, steps=12), rollout)
    assert anyio.current_time() < 1.5 * (12 * 128 * 0.1 / 64)


@on_both
async def test_a_bad_prompt_does_not_leave_a_busy_engine_idle(backend):
    allocator, room = new(8, policy="uniform", prompts_per_step=4, steps=4), anyio.Semaphore(4)
    bad = allocator.prompts.ids[0]

    async def rollout(prompt):
        if prompt == bad:
            raise ValueError("too long")
        room.acquire_nowait()
        await anyio.sleep(0.1)
        room.release()
        return 1.0

    await collect(allocator, rollout)
    assert allocator.quarantined == [bad]
    assert anyio.current_time() < 3 * (128 * 0.1 / 4)


@on_both
@pytest.mark.parametrize("room_later", [16, 64])
async def test_a_busy_engine_gets_few_calls_too_many_and_is_kept_full(backend, room_later):
    engine = BusyEngine(lambda engine: engine.running >= (16 if engine.accepted < 128 else room_later))
    await collect(new(64, policy="uniform", prompts_per_step=16), engine)
    assert engine.calls < 1.7 * 512
    assert anyio.current_time() < 6 * (128 / 16 + 384 / room_later) + 20


@on_both
async def test_an_engine_that_is_too_slow_for_so_many_calls_gets_fewer(backend):
    running = []

    async def rollout(prompt):
        running.append(prompt)
        try:
            for _ in range(4):
                await anyio.sleep(len(running) / 4)
        finally:
            running.remove(prompt)
        return 1.0

    batches = await collect(new(policy="uniform"), rollout, timeout_s=20)
    assert [len(batch.rollouts) for batch in batches] == [32] * 4


@on_both
async def test_a_busy_engine_that_dies_is_found_dead(backend):
    engine = BusyEngine(lambda engine: engine.running >= 8 or anyio.current_time() > 20)
    with pytest.raises(DeadEngineError, match="refused"):
        await collect(allocator := new(), engine)
    assert 50 < anyio.current_time() < 70
    assert allocator.quarantined == []


@on_both
@pytest.mark.parametrize("error", [KeyError("mine"), ExceptionGroup("mine", [KeyError()]), SystemExit(3)], ids=repr)
async def test_an_error_of_the_loop_arrives_as_it_is_and_commits_nothing(backend, error):
    allocator, engine, cause = new(), Engine(), OSError()
    with pytest.raises(type(error)) as caught:  # noqa: PT012
        async with stream_batches(allocator, engine, concurrency=9) as batches:
            await anext(batches)
            raise error from cause
    assert (repr(caught.value), caught.value.__cause__, allocator.committed_steps) == (repr(error), cause, 0)
    assert_at_rest(allocator, engine)


@on_both
async def test_break_commits_and_cancellation_does_not(backend):
    allocator, engine = new(), Engine()
    async with stream_batches(allocator, engine, concurrency=9) as batches:
        async for _ in batches:
            break
    assert_at_rest(allocator, engine)
    with pytest.raises(RuntimeError, match="only be read within"):
        await anext(batches)
    with anyio.CancelScope() as scope:
        async with stream_batches(allocator, engine, concurrency=9) as batches:
            async for _ in batches:
                scope.cancel()
                await anyio.sleep(1)
    assert scope.cancelled_caught
    assert_at_rest(allocator, engine)
    assert [batch.step for batch in await collect(allocator, engine)] == [1, 2, 3]


def test_asyncio_can_cancel_the_loop_but_a_cancelled_request_cannot():
    async def aborted(prompt):
        request = asyncio.Future()
        request.cancel()
        await request

    async def main():
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(collect(allocator := new(), engine := Engine()), 1.5)
        assert_at_rest(allocator, engine)
        with pytest.raises(DeadEngineError, match="CancelledError"):
            await collect(allocator, aborted)
        assert len(asyncio.all_tasks()) == 1

    run_virtually("asyncio", main)


@on_both
@DESIGNS
async def test_a_state_taken_in_the_loop_resumes_after_the_last_commit(backend, design):
    async with stream_batches(allocator := new(**design), Engine(), concurrency=9) as batches:
        assert allocator.observe_grad_sq_norm((await anext(batches)).rollouts[0].rollout_id, 2.0)
        before = msgspec.msgpack.encode(allocator.state_dict())
        batches.commit()
        after = msgspec.msgpack.encode(allocator.state_dict())
    for saved, steps in (before, [0, 1, 2, 3]), (after, [1, 2, 3]):
        restored, engine = new(**design), Engine()
        restored.load_state_dict(msgspec.msgpack.decode(saved))
        assert [batch.step for batch in await collect(restored, engine)] == steps
        assert_at_rest(restored, engine)


@on_both
async def test_no_response_outlives_its_batch(backend):
    engine = Engine(lambda _: engine.calls % 20 == 0, "hangs")
    async with stream_batches(allocator := new(steps=10, **SEQUENTIAL), engine, timeout_s=3) as batches:
        async for batch in batches:
            del batch
        assert len(engine.responses) == 0
    assert len(allocator.ledger.state_dict()["expired"]) < 5


@on_both
async def test_closing_the_allocator_ends_the_loop(backend):
    async with stream_batches(allocator := new(steps=None, max_lag=0), Engine()) as batches:
        async for _ in batches:
            allocator.close()
    assert allocator.committed_steps == 1


@on_both
async def test_mistakes_are_named_at_once(backend):
    with pytest.raises(ValueError, match=r"(?s)reward yes of type str.*for prompt '\d'"):
        await collect(new(), returning("yes"))
    with pytest.raises(TypeError, match="use `async def`"):
        await collect(new(), lambda prompt: 1.0)
    with pytest.raises(ValueError, match="no prompt can be sampled: 0 were added"):
        await collect(new(0), Engine())
    for name in ("concurrency", "timeout_s", "patience_s"):
        with pytest.raises(ValueError, match=f"{name} = -1"):
            await collect(new(), Engine(), **{name: -1})
    assert anyio.current_time() == 0
