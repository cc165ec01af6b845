"""The verifier `judge`: a model behind a chat API scores a response, or ranks those of a group.

Each producer judges identical responses once. Truncated responses get 0 without a call, unless `verifier.overlong.mode`
is "score". If the API reports no usage, a token counts as four characters.
"""

from __future__ import annotations

import asyncio
import random
import re
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import msgspec
import openai
from cachetools import LRUCache

from gvm_stream.common.credentials import hidden
from gvm_stream.common.http_replies import ENCODINGS
from gvm_stream.config.judges import JudgeSection, api_key, key_variable
from gvm_stream.verify.parts.conversation import without_system_role
from gvm_stream.verify.parts.judge_prompt import messages_of, read_reply, response_format, task_of
from gvm_stream.verify.parts.judge_reply import TRUNCATED, chat_reply, naming_filter
from gvm_stream.verify.parts.messages import PartResult
from gvm_stream.verify.parts.openai_client import UNREADABLE, limited_replies, without_openai_headers
from gvm_stream.verify.parts.retry import QUOTED, RequestFailure, RetryPolicy
from gvm_stream.verify.reward.result import shortened
from gvm_stream.verify.verdict import VerdictScored, VerdictUnscorable, VerifyItem

CACHED = 20_000
"""Number of replies that a process keeps."""
FIRST_PAUSE_S = 0.5
LONGEST_REPLY = 4 << 20
"""Largest number of bytes of a reply, which may include long reasoning."""
TOKEN_CHARACTERS = 4
"""Number of characters that count as a token if an API reports no usage."""
CLIENT_CALLS = 8
"""Number of calls at once that share a client, whose connection pool takes quadratic time."""
SCHEMA_FAILURES = 3
"""Number of verdicts in a row that came only without structured output, after which it is not asked for first."""
_NO_SYSTEM_ROLE = re.compile(r"system role|support.{0,5}system|roles must alternate|developer instruction", re.I)
_REFUSAL = re.compile(
    r"\s*(I.m sorry|Sorry|I apologi[sz]e)?[,. ]*(but )?I( can.?not| can.t| won.t|( a|.)m unable)[^{]*"
)


class Judgement(NamedTuple):
    scores: list[float]
    reason: str
    positions: Sequence[int] = ()
    """Position of each response in the request, by which the reason may name it."""


@dataclass
class _Question:
    """State shared by the calls with equal responses."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    failure: RequestFailure | None = None


@dataclass
class _Request:
    """The next request for a verdict."""

    item: VerifyItem
    responses: list[str]
    spent: PartResult
    schema: bool
    schema_refused: bool = False


class Judge:
    def __init__(self, settings: JudgeSection, concurrency: int) -> None:
        """Raise ConfigError if the key is missing."""
        self._settings, self._key = settings, api_key(settings)
        self._clients = [_client(settings.url, self._key or "none") for _ in range(0, concurrency, CLIENT_CALLS)]
        self._cache: LRUCache[bytes, Judgement] = LRUCache(CACHED)
        self._asking: WeakValueDictionary[bytes, _Question] = WeakValueDictionary()
        self._policy = RetryPolicy(
            retries=settings.retries, total_s=settings.total_s, first_pause_s=FIRST_PAUSE_S, concurrency=concurrency
        )
        self._declined: LRUCache[bytes, RequestFailure] = LRUCache(CACHED)
        self._schema_failures, self._has_system_role = 0, True

    async def __call__(self, items: Sequence[VerifyItem]) -> PartResult:
        texts, ranks = [item.messages or item.response for item in items], self._settings.mode == "rank"
        distinct, result = sorted(set(texts)), PartResult([])
        alike = ranks and len(distinct) == 1
        judgement = (
            Judgement([0.0], "nothing to compare") if alike else await self._judgement(items[0], distinct, result)
        )
        if isinstance(judgement, RequestFailure):
            reason = f"the judge: {self._hidden(judgement.reason)}"
            result.verdicts += [VerdictUnscorable(reason, "external", judgement.fault)] * len(items)
            return result
        scores = [judgement.scores[distinct.index(text)] for text in texts]
        for text, reward in zip(texts, win_rates(scores) if ranks else scores, strict=True):
            place = f"(shown as response {judgement.positions[distinct.index(text)] + 1}) " if distinct[1:] else ""
            reason = shortened(place + self._hidden(judgement.reason))
            result.verdicts.append(VerdictScored(reward, rule=f"the judge's {self._settings.mode}", explanation=reason))
        return result

    async def _judgement(self, item: VerifyItem, responses: list[str], spent: PartResult) -> Judgement | RequestFailure:
        """Return the judgement of distinct responses, or why there are none. Equal questions wait for the first."""
        key = blake2b(msgspec.msgpack.encode((task_of(item), responses)), digest_size=16).digest()
        question = self._asking.setdefault(key, _Question())
        earlier = question.failure
        async with question.lock:
            if question.failure and question.failure is not earlier:
                return question.failure
            if not item.control and key in self._declined:
                return self._declined[key]
            if item.control or key not in self._cache:
                shuffled = random.Random(key).sample(responses, len(responses))
                request = _Request(item, shuffled, spent, schema=self._schema_failures < SCHEMA_FAILURES)
                found: Judgement | RequestFailure = await self._policy.call(lambda left_s: self._ask(request, left_s))
                if isinstance(found, RequestFailure):
                    question.failure = found
                    if found.fault == "declined" and found is not TRUNCATED and not item.control:
                        self._declined[key] = found
                    return found
                positions = [shuffled.index(one) for one in responses]
                self._cache.setdefault(key, Judgement([found.scores[at] for at in positions], found.reason, positions))
            return self._cache[key]

    async def _ask(self, request: _Request, left_s: float) -> Judgement | RequestFailure:
        """Make one attempt. Structured output fails in many ways, so attempts take turns with and without it."""
        settings = self._settings
        try:
            async with asyncio.timeout(min(settings.timeout_s, left_s)):
                text = await self._text(request)
        except openai.APIError:
            return RequestFailure(f"no connection to {settings.url}", "unavailable")
        except TimeoutError:
            request.spent.calls += 1
            reason = f"no reply within verifier.judge.timeout_s = {settings.timeout_s:g}"
            text = RequestFailure(reason, "error")
        found = self._read(text, len(request.responses)) if isinstance(text, str) else text
        if isinstance(found, Judgement):
            failures = SCHEMA_FAILURES if request.schema_refused else self._schema_failures + 1
            self._schema_failures = 0 if request.schema else failures
        elif found.fault in ("", "error"):
            request.schema = not (request.schema or request.schema_refused)
        return found

    def _read(self, text: str, count: int) -> Judgement | RequestFailure:
        try:
            return Judgement(*read_reply(text, count))
        except ValueError as error:
            text = self._hidden(text)
            if _REFUSAL.fullmatch(text):
                return RequestFailure(f"a refusal to grade: {text[:QUOTED]!r}", "declined", retry=False)
            sys.stderr.write(f"the judge has sent {error}: {text[-500:]!r}\n")
            return RequestFailure(str(error))

    async def _text(self, request: _Request) -> str | RequestFailure:
        """Return the text of the reply. A request whose form the API refuses is sent again in a plainer one."""
        settings, with_system = self._settings, self._has_system_role
        messages: Any = messages_of(settings.rubric, request.item, request.responses)
        schema = {"response_format": response_format(len(request.responses))} if request.schema else {}
        create = random.choice(self._clients).chat.completions.with_raw_response.create
        try:
            sent = messages if with_system else without_system_role(messages)
            raw = await create(model=settings.model, messages=sent, extra_body=schema | settings.options)
            response = raw.http_response
        except openai.APIStatusError as error:
            response = error.response
        if words := response.extensions.get(UNREADABLE):
            refused = RequestFailure.of_reply(response.status_code, words, response.headers)
            return RequestFailure(words, retry=False) if response.is_success else refused
        reply = chat_reply(response.content)
        if (status := reply.status if response.is_success else response.status_code) == 200:
            text = reply.text()
            request.spent.calls += 1
            request.spent.tokens += reply.tokens or len(f"{messages}{text}") // TOKEN_CHARACTERS * bool(reply.choices)
            return text
        failure = self._failure(status, response.text, response.headers)
        if status not in (400, 422) or failure.fault:
            return failure
        if with_system and _NO_SYSTEM_ROLE.search(response.text):
            self._has_system_role = False
        elif named := [
            name for name in settings.options if re.search(rf'"param": ?"{re.escape(name)}"', response.text)
        ]:
            return replace(failure, reason=f"it does not take verifier.judge.options.{named[0]}: {failure.reason}")
        elif request.schema:
            request.schema, request.schema_refused = False, True
        else:
            return failure
        return await self._text(request)

    def _failure(self, status: int, body: str, headers: Mapping[str, str]) -> RequestFailure:
        failure = RequestFailure.of_reply(status, self._without_key_parts(body), headers)
        if status == 401:
            words = failure.reason.removeprefix("status 401")
            variable = key_variable(self._settings)
            key = f"for the key in {variable}" if variable else "without a key (verifier.judge.api_key_env is empty)"
            return replace(failure, reason=f"status 401 {key}{words}")
        return naming_filter(failure, body)

    def _without_key_parts(self, text: str) -> str:
        """A refusal may quote the beginning or the end of the key."""
        ends = (self._key[:6], self._key[-4:]) if len(self._key) > 10 else ()
        return re.sub(
            r"[\w*.-]+", lambda word: "***" if any(end in word[0] for end in ends) else word[0], self._hidden(text)
        )

    def _hidden(self, text: str) -> str:
        return hidden(text.replace(self._key, "***") if self._key else text)


def _client(url: str, key: str) -> openai.AsyncOpenAI:
    hooks = {"request": [without_openai_headers(url, key)], "response": [limited_replies(LONGEST_REPLY)]}
    http = openai.DefaultAsyncHttpxClient(event_hooks=hooks, headers=ENCODINGS)
    return openai.AsyncOpenAI(base_url=url, api_key=key, http_client=http, max_retries=0, timeout=None)


def win_rates(scores: Sequence[float]) -> list[float]:
    """Return for each score the share of the others that it beats. A tie counts half."""
    wins = [sum((score > other) + (score == other) / 2 for other in scores) - 0.5 for score in scores]
    return [won / (len(scores) - 1) if scores[1:] else 0.5 for won in wins]
