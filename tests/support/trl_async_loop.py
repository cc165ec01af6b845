"""The loop of TRL's asynchronous trainer, without a server; test_trl_async.py has it with one. test_trl.py runs this
file in a process of its own."""

from __future__ import annotations

import asyncio
import queue
import threading
from collections import Counter
from inspect import signature
from types import SimpleNamespace

import numpy as np
import pytest

from gvm_stream.allocator import Rollouts, Settings
from tests.support.host_rewards import SHAPES
from tests.support.trl_options import FOUR, MODEL, ROWS, TOKENIZER, _quick, acc, guesses, shaped, trl  # noqa: F401

# isort: split
from trl.trainer.async_grpo_trainer import TurnRecord

from gvm_stream.integrations.row_ids import row_ids
from gvm_stream.integrations.trl import AsyncGRPOTrainer
from gvm_stream.integrations.trl_async import Loop


class Answered(Loop):
    async def generate_one_turn(self, prompt_ids):
        return TurnRecord(prompt_ids, [5], [-1.0])


def looped(rewards, allocation, part=None, rows=ROWS, **options):
    """Return the samples of the first 40 groups or so, and the loop."""
    config = trl.AsyncGRPOConfig(use_cpu=True, bf16=False, max_concurrent_rollouts=5, score_centering=False)
    config.allocation, config.success = allocation, part
    samples, stop = queue.Queue(), asyncio.Event()
    values = [SimpleNamespace(value=value) for value in (0, 2**62, 0)]
    channels = samples, *values, threading.Event(), queue.Queue(), queue.Queue()

    async def last(prompts, **_):
        if loop._total_groups_scored >= 40:
            stop.set()
        return [0.0] * len(prompts)

    async def run() -> None:
        await asyncio.gather(loop._generate_loop(stop), loop._score_loop(stop))

    loop = Answered(config, MODEL, rows, [*rewards, last], TOKENIZER, [], *channels, score_queue_maxsize=0, **options)
    with loop._tool_pool, asyncio.Runner(loop_factory=lambda: loop._loop) as runner:
        runner.run(run())
    return [sample for sample in samples.queue if not isinstance(sample, int)], loop


@pytest.mark.parametrize("shape", SHAPES)
def test_the_asynchronous_loop_knows_a_success(shape: str, recwarn) -> None:
    wrong, right, part, threshold = SHAPES[shape]
    samples, _ = looped(shaped(wrong, right), Settings(coefficient="raft", success_threshold=threshold, **FOUR), part)
    assert {(round(s.metrics["reward_trained"], 6), s.advantage > 0) for s in samples} == {
        (wrong, False),
        (right, True),
    }
    assert not guesses(recwarn)


def test_the_asynchronous_loop_selects_by_the_adaptive_rule_and_logs_it() -> None:
    samples, loop = looped([acc], Settings(policy="adaptive", budget=Rollouts(rollouts=4), max_rollouts=8))
    assert {(s.metrics["reward_trained"], s.advantage > 0) for s in samples} == {(0, False), (1, True)}
    assert len(samples) > 0.3 * loop._total_completion_tokens  # a quarter without the rule
    logged = {name for values in loop._metrics_queue.queue for name in values}
    assert {"allocation/rollouts/mean", "allocation/prompts/solved"} <= logged


@pytest.mark.parametrize("by_position", [False, True])
def test_the_asynchronous_loop_knows_its_rows_and_their_norms_after_a_resume(by_position) -> None:
    settings = Settings(policy="adaptive", budget=Rollouts(rollouts=4), max_rollouts=8)
    state = looped([acc], settings)[1]._allocator.state_dict()
    ids, rows = row_ids(ROWS), ROWS if by_position else ROWS.select([3, 2, 1, 0])
    state |= {"ids": [str(ids.index(name)) for name in state["ids"]]} if by_position else {"by_content": True}
    consumed = {"consumed_groups": [0, 2]} if "consumed_groups" in signature(Loop.__base__).parameters else {}
    allocator = looped([acc], settings, rows=rows, state=state, **consumed)[1]._allocator
    assert sorted(allocator.state_dict()["ids"]) == sorted(ids)
    _, norms, total = allocator._core.estimates.totals(np.arange(4))
    assert total / norms == pytest.approx([(1 - np.exp(-1)) ** 2] * 4)


def test_empty_places_neither_reset_nor_score_an_environment(recwarn) -> None:
    calls = []

    class Counted:
        def reset(self, **_):
            calls.append("reset")

        def get_reward(self):
            calls.append("score")
            return 2.0

    samples, loop = looped([acc], Settings(**FOUR), environment_factory=Counted)
    assert Counter(calls) == dict.fromkeys(("reset", "score"), loop._total_completion_tokens)
    assert loop._total_completion_tokens < 0.7 * loop._total_rollouts
    assert {sample.metrics["reward_trained"] for sample in samples} == {2.0, 3.0}
    assert not guesses(recwarn)  # `acc` decides, by its name


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({}, "reward_funcs"),
        ({"reward_funcs": acc, "success": "right"}, "success = 'right'"),
        (
            {"reward_funcs": acc, "allocation": Settings(policy="neyman", budget=Rollouts(rollouts=9))},
            "num_generations = 8",
        ),
    ],
)
def test_the_asynchronous_trainer_refuses_before_it_needs_a_server(options, named: str) -> None:
    with pytest.raises(ValueError, match=named):
        AsyncGRPOTrainer("no model", args=trl.AsyncGRPOConfig(use_cpu=True, bf16=False), **options)
