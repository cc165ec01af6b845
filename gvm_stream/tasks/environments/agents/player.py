"""Calls the user's agent in the worker, and reads what it returns."""

from __future__ import annotations

import json
import secrets
import ssl
from collections.abc import Mapping
from contextvars import ContextVar
from functools import partial
from typing import Any

from gvm_stream.tasks.environments import messages as m
from gvm_stream.tasks.environments.agents.client import make_client
from gvm_stream.tasks.environments.agents.function import load_agent
from gvm_stream.tasks.environments.endpoint import Endpoint
from gvm_stream.tasks.environments.link import ProducerLink
from gvm_stream.verify.reward.columns import ROW, decode_columns, encode_columns
from gvm_stream.verify.reward.result import finite_number, read_result
from gvm_stream.verify.verdict import VerdictUnscorable

CURRENT: ContextVar[m.Begin] = ContextVar("begin")
"""The rollout that the current task plays."""
RESULT_KEYS = ("response", "messages", "columns")
BAD_RESULT = "the return value"
"""The `origin` of a result that cannot be read, which counts like an exception."""


class AgentPlayer:
    def __init__(self, link: ProducerLink, url: str) -> None:
        self._link = link
        self._agent = load_agent(link.setup.agent, link.setup.args)
        tls = ssl.create_default_context()  # each client would load the certificates again
        self._client = partial(make_client, Endpoint(link), url, tls=tls)
        self._client("none")  # the first one imports modules, for which no rollout should wait

    async def play(self, begin: m.Begin) -> m.EpisodeEnded:
        CURRENT.set(begin)
        self._link.admit(begin.rollout, key := secrets.token_urlsafe())
        async with self._client(key) as client:
            return read_returned(await self._agent(decode_columns(begin.data)[ROW], client))


def read_returned(value: Any) -> m.EpisodeEnded:  # noqa: ANN401
    """Return the end of an episode whose agent has returned this value."""
    if value is None or isinstance(value, str):
        value = {"response": value}
    elif isinstance(value, list):
        value = {"messages": value}
    elif finite_number(value) is not None:
        value = {"reward": value}
    if not isinstance(value, Mapping) or value.keys().isdisjoint({"reward", "score", *RESULT_KEYS}):
        given = value if isinstance(value, float) else f"a {type(value).__name__}"
        return _refused(f'{given}; expected a finite number, a text, messages, or a dict with "reward" or "response"')
    response, messages, columns = map(value.get, RESULT_KEYS)
    if not isinstance(response, str | None):
        return _refused(f"a response of type {type(response).__name__}; expected a text")
    chat = [one.model_dump(exclude_none=True) if hasattr(one, "model_dump") else one for one in messages or ()]
    if not all(isinstance(one, Mapping) and "role" in one for one in chat):
        return _refused('a list that is no conversation; expected messages with "role" and "content"')
    verdict = None
    if value.keys() & {"reward", "score"}:
        verdict = read_result({key: one for key, one in value.items() if key not in RESULT_KEYS}, "it returned")
    if isinstance(verdict, VerdictUnscorable):
        return m.EpisodeEnded(rollout=0, problem=verdict.reason, origin=BAD_RESULT)
    if response is None and chat:
        last = next((one.get("content") for one in reversed(chat) if one["role"] == "assistant"), None)
        response = last if isinstance(last, str) else None
    result = m.AgentResult(
        verdict=verdict,
        response=response and m.encodable(response),
        messages=json.dumps(chat, default=str) if chat else "",
        columns=encode_columns(columns) if columns else "",
    )
    return m.EpisodeEnded(rollout=0, result=result)


def _refused(what: str) -> m.EpisodeEnded:
    return m.EpisodeEnded(rollout=0, problem=f"it returned {what}", origin=BAD_RESULT)
