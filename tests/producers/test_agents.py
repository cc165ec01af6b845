"""Rollouts of agents, with the real engine, worker and client."""

from __future__ import annotations

import json
import math

import numpy as np
import pytest
import trio

from gvm_stream.config import VerifierSection
from gvm_stream.models.tokens import load_tokenizer
from gvm_stream.producers.engine_thread import Event, run_engine
from gvm_stream.producers.engines.base import Request
from gvm_stream.producers.main import prepare_engine
from gvm_stream.producers.tools import run_episodes
from gvm_stream.stream.protocol.payload import CONTEXT, OBSERVED
from gvm_stream.tasks.environments.notices import FILE_VARIABLE, NoticeFile
from gvm_stream.verify.reward.columns import ROW, encode_columns
from gvm_stream.verify.scoring import judge
from gvm_stream.verify.verdict import VerifyItem
from tests.support import forks
from tests.support.episodes import ended
from tests.support.tool_model import TOOLS, save_tool_model, tool_config

pytestmark = pytest.mark.stream

MAX_TOKENS = 100
STOPS = [("stops", stop) for n in range(1, 7) for stop in ("@1" * n, "2" + "@2" * n, "@1" * n + "@")]
WANDERS = [("wanders", seed) for seed in range(8)]
FAILURES = {
    "raise": "agent: KeyError: 'raise'",
    "exit": "agent: SystemExit: bye",
    "wait": "no reply within 2 s",
    "block": "no reply within 2 s",
    "ignore signals": "no reply within 2 s",
    "silence": "expected a request through the client",
    "long prompt": "longer than data.max_prompt_tokens",
    "nan": "it returned nan; expected a finite number",
    "object": "expected a finite number",
    "text": "it returned no reward",
}
STOPPING_OTHERS = ("block", "ignore signals", "crash")
ROUNDS = [
    [("calls_tools",), ("streams",), ("sets_fields",), ("continues",), ("keeps_its_key",)],
    [("tries_other_keys",), *STOPS, *WANDERS, *(("runs_out", then) for then in ("raise", "return", "retry"))],
    [("uses_its_client_otherwise",), ("edits",), ("calls_one_tool",)],
    [("is_traced",)],
    [("blames", "MaxTurnsExceeded"), ("blames", "ModelBehaviorError")],
    [("fails", "nan")],  # before "object", since the user is told of the first bad result only
    [("fails", how) for how in FAILURES if how != "nan" and "no reply" not in FAILURES[how]],
    [("fails", "crash"), ("stands_by", "crash")],
]
TIMED_OUT = [[("fails", "wait")], *([("fails", how), ("stands_by", how)] for how in STOPPING_OTHERS[:2])]
"""Only these rounds have a short time limit."""


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return save_tool_model(tmp_path_factory.mktemp("model"))


@pytest.fixture(scope="module")
def done(model):
    """Completions by the function of `agent_functions.py` and its arguments, and the totals of the producer."""
    keys = {"environment.tools": [], "environment.agent": f"{TOOLS.with_name('agent_functions.py')}:agent"}
    found, notices = {}, NoticeFile(model / "notices")

    async def play(rounds, timeout_s):
        config = tool_config(model, keys | {"environment.timeout_s": timeout_s})
        send, events = trio.open_memory_channel[Event](math.inf)
        async with (
            run_engine(prepare_engine(config, "test")[0], send) as engine,
            run_episodes(config, engine, events) as episodes,
        ):
            for ways in rounds:
                episodes.submit([request(number, *way) for number, way in enumerate(ways)])
                found.update((ways[n], one) for n, one in (await ended(episodes, len(ways))).items())
            return {"generated": engine.generated_tokens, "time": episodes.timer.totals()}

    with forks.quick_start(), pytest.MonkeyPatch.context() as patch:
        patch.setattr("gvm_stream.producers.environment_worker.ANSWER_S", 2)
        patch.setenv(FILE_VARIABLE, notices.environment[FILE_VARIABLE])
        totals = {"usual": trio.run(play, ROUNDS, 120), "timed out": trio.run(play, TIMED_OUT, 2)}
    return found | totals | {"notices": "\n".join(notices.take())}


def request(number, way, *args):
    item = VerifyItem(answer="", response="", columns=encode_columns({ROW: {"way": way, "args": args}}))
    prompt = np.zeros(1, np.int32)
    return Request(id=number, prompt_tokens=prompt, max_tokens=MAX_TOKENS, temperature=1.0, top_k=5, judged=item)


def verdict(completion):
    assert completion.verdict is None
    return judge(VerifierSection(kind="agent"), completion.item(request(0, "").judged, str))


def trained(completion):
    """Each sampled token, after those that the learner shows with it."""
    begin = 0
    for version, start, stop in completion.spans:
        begin = start if version == CONTEXT else begin
        yield from (completion.tokens[begin : end + 1].tolist() for end in range(start, stop) if version >= 0)


@pytest.mark.parametrize(
    "way", ["calls_tools", "streams", "sets_fields", "tries_other_keys", "uses_its_client_otherwise", "is_traced"]
)
def test_an_agent_gets_the_replies_that_it_expects(done, way):
    assert (verdict(done[way,]).reward, done[way,].finish) == (1, "stop")


def test_rewards_get_the_conversation_and_the_figures_of_the_agent(done):
    completion = done["calls_tools",]
    assert [one["role"] for one in json.loads(completion.messages)] == ["assistant", "tool", "tool", "assistant"]
    assert (completion.result.response, verdict(completion).parts) == ("!", {"calls": 2})
    assert [one["content"] for one in json.loads(done["edits",].messages)] == ["edited", "7", "!"]


@pytest.mark.parametrize("way", ["calls_tools", "calls_one_tool", "continues"])
def test_a_conversation_continues_the_sampled_tokens_even_if_their_text_encodes_to_others(done, way):
    assert [version for version, _, _ in done[way,].spans] == [CONTEXT, 0, OBSERVED, 0]


def test_each_sampled_token_is_trained_on_once_and_in_the_context_that_the_template_gives(done, model):
    tokenizer = load_tokenizer(str(model))
    for way in WANDERS:
        seen = json.loads(done[way].result.columns)["seen"]
        sampled = [prompt + turn[: n + 1] for _, prompt, turn in seen for n in range(len(turn))]
        assert sorted(trained(done[way])) == sorted(sampled)
        for chat, prompt, _ in seen:
            assert tokenizer.decode(prompt) == tokenizer.apply_chat_template(chat, tokenize=False)


def test_a_turn_ends_with_the_token_that_completes_its_stop_string(done, model):
    decode = load_tokenizer(str(model)).decode
    for way in STOPS:
        completion, stop = done[way], way[1]
        text = decode(completion.last_turn)
        assert stop not in decode(completion.last_turn[:-1])
        assert completion.finish == ("stop" if stop in text else "length")
        assert completion.result.response == text.partition(stop)[0]
        assert json.loads(completion.result.columns)["ids"] == completion.last_turn.tolist()
        assert np.count_nonzero(completion.kept.counts) == completion.sampled.size


def test_all_generated_tokens_and_waits_are_accounted_for(done):
    for rounds, totals in ((ROUNDS, done["usual"]), (TIMED_OUT, done["timed out"])):
        completions = [done[way] for ways in rounds for way in ways]
        assert sum(one.sampled.size + one.extra_tokens for one in completions) == totals["generated"]
        assert totals["time"].episodes == len(completions)
    assert totals["time"].wait_seconds > totals["time"].idle_seconds > 0


def test_fields_without_effect_are_named_once(done):
    counts = [done["notices"].count(f"field {name} ") for name in ("temperature", "seed", "top_p", "presence_penalty")]
    assert counts == [1, 1, 0, 0]


@pytest.mark.parametrize(("then", "own"), [("raise", 0), ("return", 0.25), ("retry", 0)])
def test_an_episode_that_uses_up_its_tokens_is_a_truncated_failure(done, then, own):
    completion = done["runs_out", then]
    assert (completion.finish, completion.sampled.size, completion.result.verdict.reward) == ("length", MAX_TOKENS, own)
    assert not verdict(completion).accepted


@pytest.mark.parametrize(("name", "finish"), [("MaxTurnsExceeded", "length"), ("ModelBehaviorError", "stop")])
def test_what_a_framework_raises_for_a_fault_of_the_model_is_scored(done, name, finish):
    completion = done["blames", name]
    assert completion.stand_in
    assert (completion.finish, verdict(completion).reward, completion.result.response) == (finish, 0, "")


@pytest.mark.parametrize("how", FAILURES)
def test_an_agent_that_fails_has_no_reward(done, how):
    assert FAILURES[how] in done["fails", how].verdict.reason
    assert FAILURES[how] in done["notices"]


def test_the_user_sees_where_an_agent_raised_or_hung(done):
    for line in ("object()}[how]", "await asyncio.Event().wait()", 're.match("(a+)+b"'):
        assert line in done["notices"]


def test_an_agent_that_blocks_or_ends_its_process_costs_no_other_rollout(done):
    assert done["fails", "crash"].error == "the agent's process has ended"
    assert [verdict(done["stands_by", how]).reward for how in STOPPING_OTHERS] == [1, 1, 1]
