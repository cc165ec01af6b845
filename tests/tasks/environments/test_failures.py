"""What goes wrong around an agent, and what the user is told of it."""

from __future__ import annotations

import asyncio
import json
import threading
from types import SimpleNamespace

import pytest

from gvm_stream.tasks.environments.agents.request import ChatBody
from gvm_stream.tasks.environments.agents.response import response_body
from gvm_stream.tasks.environments.failures import failed
from gvm_stream.tasks.environments.messages import TurnCompletion
from gvm_stream.tasks.environments.notices import FILE_VARIABLE, NoticeFile
from gvm_stream.tasks.environments.start import command_of
from gvm_stream.tasks.environments.tools.results import UnsupportedResult
from gvm_stream.tasks.environments.trl_factory import FactoryAgent, Instance
from tests.support.tool_model import tool_config


def result_in_environment(tool, argument=""):
    """What a model that calls the tool is told."""

    class Environment:
        def reset(self): ...

        def act(self, text):
            return tool(text)

    async def post(_, cast_to, body):
        json.dumps(body, ensure_ascii=False).encode()  # as the client does
        turn = {"content": "", "tool_calls": [{"function": {"name": "act", "arguments": {"text": argument}}}]}
        return json.loads(response_body(ChatBody(**body), [1], [(turn, TurnCompletion())]))

    agent = FactoryAgent({None: Environment}, {None: []}, [], [])
    return asyncio.run(agent({}, SimpleNamespace(post=post), 1))["messages"][1]["content"]


def test_the_first_error_of_an_environments_tool_is_shown(tmp_path, monkeypatch):
    notices = NoticeFile(tmp_path / "notices")
    monkeypatch.setenv(FILE_VARIABLE, notices.environment[FILE_VARIABLE])
    told = result_in_environment(int)
    assert [*notices.take()] == [f"tool act has raised its first error; the model is told {told}"]


def test_lone_surrogates_of_the_model_or_a_tool_cost_no_rollout():
    assert result_in_environment(lambda text: text + "\udc80", "\ud83d") == "??"


def test_a_result_without_text_is_one_sentence():
    with pytest.raises(UnsupportedResult) as raised:
        result_in_environment(iter)
    assert (failed(raised.value).problem, failed(raised.value).traceback) == (str(raised.value), "")


def test_a_method_that_hangs_is_named():
    released = threading.Event()
    with pytest.raises(TimeoutError) as raised:
        asyncio.run(asyncio.wait_for(Instance().run(released.wait, timeout=10), 0.01))
    released.set()
    assert "It was waiting for Event.wait." in failed(raised.value).traceback


@pytest.mark.parametrize(("given", "expected"), [("", "127.0.0.1"), ("a", "a,127.0.0.1"), ("*", "*")])
def test_no_proxy_gets_requests_for_the_model(tmp_path, monkeypatch, given, expected):
    monkeypatch.setenv("http_proxy", "http://proxy.invalid")
    monkeypatch.setenv("no_proxy", given)
    assert command_of(tool_config(tmp_path, {}))[1]["no_proxy"] == expected
