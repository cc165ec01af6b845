"""Rollouts with functions as tools, with the real engine and process."""

from __future__ import annotations

import json
import math

import numpy as np
import pytest
import trio
from msgspec.structs import replace

from gvm_stream.producers.engine_thread import Event, run_engine
from gvm_stream.producers.engines.base import Request
from gvm_stream.producers.main import prepare_engine
from gvm_stream.producers.tools import run_episodes
from gvm_stream.stream.protocol.payload import OBSERVED
from tests.support import forks
from tests.support.characters import END, USER, characters
from tests.support.episodes import ended
from tests.support.tool_model import save_tool_model, tool_config

pytestmark = pytest.mark.stream


@pytest.fixture(scope="module")
def done(tmp_path_factory):
    """Completions by their prompt, whose last character picks the call (`tool_model.NEXT`)."""
    model, found = save_tool_model(tmp_path_factory.mktemp("model")), {}

    async def play(timeout_s, *rounds):
        config = tool_config(model, {"environment.timeout_s": timeout_s, "environment.max_tool_calling_iterations": 2})
        send, events = trio.open_memory_channel[Event](math.inf)
        async with (
            run_engine(prepare_engine(config, "test")[0], send) as engine,
            run_episodes(config, engine, events) as episodes,
        ):
            for prompts in rounds:
                for number, prompt in enumerate(prompts):
                    tokens = np.array(characters(prompt), np.int32)
                    episodes.submit([Request(id=number, prompt_tokens=tokens, max_tokens=200, temperature=1.0)])
                if prompts == ["aborted M"]:
                    with trio.move_on_after(0.3):
                        await ended(episodes, 1)
                    episodes.abort([0])
                found.update((prompts[n], one) for n, one in (await ended(episodes, len(prompts))).items())

    with forks.quick_start(), pytest.MonkeyPatch.context() as patch:
        patch.setattr("gvm_stream.producers.tools.ANSWER_S", 0.5)
        trio.run(play, 120, [*"WREUBTLSPM", "other M"], ["aborted M"], ["C"], ["last W"])
        trio.run(play, 2, ["lone M"], ["H", "later R"])
    return found


@pytest.mark.usefixtures("quick_start")
def test_the_turn_after_a_tool_call_has_the_image_of_the_prompt(tmp_path):
    config, prompt, seen = tool_config(save_tool_model(tmp_path), {}), [USER, -7, -7, *characters("W")], []
    engine = prepare_engine(config, "test")[0]()

    def submit_blindly(request, submit=engine.submit):
        seen.append(request.prompt_tokens.tolist())
        submit(replace(request, prompt_tokens=request.prompt_tokens.clip(0)))

    async def play():
        send, events = trio.open_memory_channel[Event](math.inf)
        async with run_engine(lambda: engine, send) as thread, run_episodes(config, thread, events) as episodes:
            episodes.submit([Request(id=0, prompt_tokens=np.array(prompt, np.int32), max_tokens=99, temperature=1.0)])
            return (await ended(episodes, 1))[0]

    engine.submit = submit_blindly
    completion = trio.run(play)
    assert results(completion) == ["7"]
    assert seen == [prompt, prompt + completion.tokens[: -len(completion.last_turn)].tolist()]


def results(completion):
    return [message["content"] for message in json.loads(completion.messages) if message["role"] == "tool"]


def test_a_rollout_has_the_messages_of_trl_and_awaits_its_verdict(done):
    call = {"type": "function", "function": {"name": "act", "arguments": {"way": "well"}}}
    assert json.loads(done["W"].messages) == [
        {"role": "assistant", "content": "", "tool_calls": [call]},
        {"role": "tool", "name": "act", "content": "7"},
        {"role": "assistant", "content": "!"},
    ]
    assert (done["W"].finish, done["W"].verdict) == ("stop", None)
    assert done["W"].last_turn.tolist() == [*characters("!"), END]
    assert results(done["T"]) == ["7", "7"]


def test_results_are_masked_text_and_the_prompt_is_not_repeated(done):
    assert done["W"].spans == ((0, 0, 2), (OBSERVED, 2, 4), (0, 4, 6))
    assert done["S"].tokens[2:-1].tolist() == [USER, *characters("<end>")]


def test_errors_go_back_to_the_model_until_the_iterations_are_used_up(done):
    assert results(done["R"]) == [str({"error": "'raise'"})] * 2
    assert "tool_calls" in json.loads(done["R"].messages)[-1]
    assert results(done["E"])[0] == "{'error': 'bye'}"
    assert results(done["U"])[0] == "{'error': 'Tool unknown not found.'}"


def test_a_malformed_call_is_the_answer(done):
    assert json.loads(done["B"].messages) == [{"role": "assistant", "content": "<tool_call>{broken</tool_call>"}]


def test_a_result_that_does_not_fit_truncates_the_rollout(done):
    assert (done["L"].finish, done["L"].tokens.size, results(done["L"])) == ("length", 2, [])


def test_a_picture_is_reported_and_not_shown_as_text(done):
    assert "tool act has returned a content block of type image" in done["P"].verdict.reason


def test_async_tools_run_concurrently_and_are_cancelled(done):
    assert results(done["M"]) == results(done["other M"]) == ["met"]
    assert done["lone M"].verdict.cause == "timeout"
    assert done["aborted M"].finish == "abort"


def test_a_tool_that_hangs_or_crashes_costs_only_its_own_rollout(done):
    assert done["H"].verdict.reason == "tool act: no result within environment.timeout_s = 2"
    assert results(done["later R"]) == results(done["R"])
    assert (done["C"].finish, done["C"].error) == ("error", "the process of tool act has ended")
    assert results(done["last W"]) == ["7"]
