"""The cause of an error, with rows, responses and an outage drawn at random, in virtual time."""

import random

import pytest
import trio

from gvm_stream.verify.outages.errors import ErrorTracer
from gvm_stream.verify.outages.watch import OutageWatch
from gvm_stream.verify.stats import PoolStats
from gvm_stream.verify.verdict import VerdictScored, VerdictUnscorable

ERROR = VerdictUnscorable("ValueError", raised=True)
"""Bad rows, malformed responses and the outage all give this."""


class Reward:
    def __init__(self, down_from=0.0, down_for=0.0):
        self.watch, self.down = OutageWatch(1800, PoolStats()), (down_from, down_from + down_for)
        self.tracer, self.verdicts = ErrorTracer(self.watch), []

    async def trial(self, row, response):
        await trio.sleep(0.1)
        if self.down[0] <= trio.current_time() < self.down[1] or row[0] == "bad" or response[1] == "malformed":
            return ERROR
        return VerdictScored(float(response[1] == "right"))

    async def score(self, case, delay):
        async def attempt(*, control):
            return [await self.trial(case, case)]

        with self.tracer.scoring():
            await trio.sleep(delay)
            (verdict,) = await self.watch.score(attempt, kind="", prompt=case[0])
        if isinstance(verdict, VerdictScored):
            self.tracer.examples[""].add(case[0], case, verdict)
        self.verdicts.append((case, await self.tracer.decide("", case, verdict, self.trial, evaluation=False)))


@pytest.mark.parametrize("seed", range(30))
async def test_an_outage_at_any_time_changes_no_verdict(autojump_clock, seed):
    chance = random.Random(seed)
    reward = Reward(chance.uniform(1, 4), chance.choice([0.15, 1, 600]))
    cases = [("good", "right"), ("good", "wrong"), ("good", "malformed"), ("bad", "right")]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(reward.score, cases[0], 0)
        for case in cases * 10:
            nursery.start_soon(reward.score, case, chance.uniform(0, 4))
    for (row, response), verdict in reward.verdicts:
        if row == "bad":
            assert verdict == ERROR
        else:
            assert (verdict.accepted, bool(verdict.error)) == (response == "right", response == "malformed")


async def test_an_error_waits_for_the_first_example_while_other_work_goes_on(autojump_clock):
    reward = Reward()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(reward.score, ("good", "malformed"), 0)
        nursery.start_soon(reward.score, ("good", "wrong"), 300)
    assert dict(reward.verdicts)["good", "malformed"].error == "ValueError"


async def test_an_error_without_other_work_is_left_as_it_is_at_once(autojump_clock):
    reward = Reward()
    await reward.score(("good", "malformed"), 0)
    assert (reward.verdicts[0][1], trio.current_time() < 1) == (ERROR, True)
