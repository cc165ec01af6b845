"""Outages and failures of single responses, in virtual time."""

import math

import pytest
import trio

from gvm_stream.config import VerifierSection
from gvm_stream.verify.outages.watch import OutageWatch
from gvm_stream.verify.reward.success import with_success
from gvm_stream.verify.reward.sums import weighted_sum
from gvm_stream.verify.stats import PoolStats
from gvm_stream.verify.verdict import TIMEOUT, VerdictScored, VerdictUnscorable

RIGHT, WRONG, BUG = VerdictScored(1.0), VerdictScored(0.0), VerdictUnscorable("KeyError")
ONE_IS_NONE = with_success(VerifierSection(), weighted_sum([("format", 0.2, RIGHT), ("graded", 1, None)]))


def of_server(fault):
    return VerdictUnscorable("the server's words", "external", fault)


class Reward:
    def __init__(self, outage_s=1800):
        self.stats, self.failure, self.back_at = PoolStats(), BUG, 0
        self.watch = OutageWatch(outage_s, self.stats)

    def go_down(self, failure, seconds=600):
        self.failure, self.back_at = failure, trio.current_time() + seconds

    async def score(self, prompt="", always=None, kind="", **keys):
        async def attempt(*, control):
            await trio.sleep(0.1)
            self.stats.total_seconds += 0.1
            if prompt == "crashes the server":
                self.go_down(BUG, 10)
            return [always or (self.failure if trio.current_time() < self.back_at else RIGHT)]

        return (await self.watch.score(attempt, kind=kind, prompt=prompt, **keys))[0]

    async def outlast(self, failure):
        async def one(prompt):
            assert await self.score(prompt) == RIGHT

        self.go_down(failure)
        async with trio.open_nursery() as nursery:
            for prompt in "abcd":
                nursery.start_soon(one, prompt)
            await trio.sleep(5)
            assert await self.score(always=RIGHT, kind="another") == RIGHT
            assert self.watch.reason
            assert await self.score(always=WRONG, asks_reward=False) == WRONG
            assert 600 < trio.current_time() < 615
        assert not self.watch.reason


@pytest.fixture
def reward():
    return Reward()


@pytest.mark.parametrize("failure", [BUG, TIMEOUT, of_server("overloaded"), ONE_IS_NONE])
async def test_an_outage_loses_nothing_and_is_no_working_time(autojump_clock, reward, failure):
    await reward.score()
    await reward.score(always=WRONG)  # as a malformed response, for which no service is asked
    await reward.outlast(failure)
    assert max(reward.watch.clock.since(0), reward.watch.clock.seconds) < 1


@pytest.mark.parametrize(("fault", "resumed"), [("unavailable", False), ("error", False), ("", True)])
async def test_an_outage_may_begin_before_the_first_verdict(autojump_clock, reward, fault, resumed):
    reward.watch.has_worked = resumed
    await reward.outlast(of_server(fault))


async def test_a_reward_that_never_worked_fails_at_once(autojump_clock, reward):
    assert (await reward.score(always=BUG), trio.current_time()) == (BUG, 0.1)


@pytest.mark.parametrize("own", [BUG, of_server("overloaded"), of_server("account"), ONE_IS_NONE])
async def test_what_belongs_to_one_response_pauses_nothing(autojump_clock, reward, own):
    await reward.score()
    assert await reward.score(always=own) is own
    assert trio.current_time() < 1


async def test_a_bad_response_that_comes_first_and_alone_is_not_held_for_long(autojump_clock, reward):
    assert await reward.score(always=of_server("error")) == of_server("error")
    assert trio.current_time() < 35


async def test_a_response_that_causes_outages_is_given_up(autojump_clock, reward):
    await reward.score()
    assert await reward.score("crashes the server") == BUG


@pytest.mark.parametrize(("fault", "seconds"), [("account", 0), ("unavailable", 1800)])
async def test_the_wait_ends_with_the_words_of_the_server(autojump_clock, reward, nursery, fault, seconds):
    reward.go_down(of_server(fault), math.inf)
    nursery.start_soon(reward.score)
    assert (await reward.watch.given_up()).endswith("the server's words")
    assert (round(trio.current_time()), reward.watch.held) == (seconds, 1)


async def test_waiting_can_be_switched_off(autojump_clock):
    assert await Reward(outage_s=0).score(always=of_server("unavailable")) == of_server("unavailable")
