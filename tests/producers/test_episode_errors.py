"""Errors of agents and tools, with the real engine and worker: failures of the model, bad rows and outages."""

import math
from contextlib import asynccontextmanager

import numpy as np
import pytest
import trio

from gvm_stream.producers.engine_thread import Event, run_engine
from gvm_stream.producers.engines.base import Request
from gvm_stream.producers.main import prepare_engine
from gvm_stream.producers.tools import run_episodes
from gvm_stream.verify.outages.watch import OutageWatch
from gvm_stream.verify.reward.columns import ROW, encode_columns
from gvm_stream.verify.stats import PoolStats
from gvm_stream.verify.verdict import VerdictUnscorable, VerifyItem
from tests.support.characters import characters
from tests.support.episodes import ended
from tests.support.erring_agents import DOWN
from tests.support.tool_model import TOOLS, save_tool_model, tool_config

pytestmark = [pytest.mark.stream, pytest.mark.usefixtures("quick_start")]

FILE = TOOLS.with_name("erring_agents.py")
AGENT = {"environment.tools": [], "environment.agent": f"{FILE}:agent"}
MANY = 32
"""So many rollouts have both replies."""


@asynccontextmanager
async def playing(folder, keys):
    config, outages = tool_config(save_tool_model(folder), keys), OutageWatch(1800, PoolStats())
    send, events = trio.open_memory_channel[Event](math.inf)
    async with (
        run_engine(prepare_engine(config, "test")[0], send) as engine,
        run_episodes(config, engine, events, outages) as episodes,
    ):
        yield episodes, outages


async def play(episodes, rows, prompts="@"):
    for number, row in enumerate(rows):
        item = VerifyItem(answer="", response="", prompt=str(number), columns=encode_columns({ROW: row}))
        tokens = np.array(characters(prompts[number % len(prompts)]), np.int32)
        episodes.submit([Request(id=number, prompt_tokens=tokens, max_tokens=99, temperature=1, top_k=2, judged=item)])
    return [one for _, one in sorted((await ended(episodes, len(rows))).items())]


def outcomes(completions):
    """Whether each reply is a failure, by its token."""
    return {(int(one.last_turn[0]), bool(one.verdict and one.verdict.error)) for one in completions}


async def test_a_reply_that_makes_an_agent_fail_is_a_failure_and_an_outage_is_waited_for(tmp_path, monkeypatch):
    monkeypatch.setenv(DOWN, str(down := tmp_path / "down"))

    async def remove_when_waiting():
        while not outages.reason:  # noqa: ASYNC110
            await trio.sleep(0.05)
        down.unlink()

    async with playing(tmp_path, AGENT) as (episodes, outages), trio.open_nursery() as nursery:
        before = await play(episodes, [{"way": "raise"}, {"way": "forget"}] * (MANY // 2))
        assert episodes.generated_tokens == MANY == sum(one.sampled.size + one.extra_tokens for one in before)
        of_bad_rows = await play(episodes, [{}] * 4)
        down.touch()
        nursery.start_soon(remove_when_waiting)
        after = await play(episodes, [{"way": "raise"}] * MANY)
    assert [failed for _, failed in sorted(outcomes(before))] == [False, True]
    assert outcomes(after) == outcomes(before)
    assert all(isinstance(one.verdict, VerdictUnscorable) for one in of_bad_rows)
    assert sum(one.sampled.size + one.extra_tokens for one in before + of_bad_rows + after) == episodes.generated_tokens


@pytest.mark.parametrize(("prompt", "timeout_s", "words"), [("H", 3, "no result within"), ("C", 120, "has ended")])
async def test_a_call_that_makes_a_tool_hang_or_crash_is_a_failure(tmp_path, prompt, timeout_s, words):
    keys = {"environment.tools": [f"{FILE}:act"], "environment.timeout_s": timeout_s}
    async with playing(tmp_path, keys) as (episodes, _):
        failed, other = await play(episodes, [{}, {}], prompt + "W")
    assert (failed.finish, failed.verdict.accepted, words in failed.verdict.error) == ("stop", False, True)
    assert (other.finish, other.verdict) == ("stop", None)
