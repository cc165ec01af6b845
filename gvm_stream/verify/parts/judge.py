"""The verifier `judge`: a model behind a chat API scores a response, or ranks those of a group."""

from __future__ import annotations

import asyncio
import random
import re
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import msgspec
import openai
from cachetools import LRUCache

from gvm_stream.config.judges import JudgeSection, api_key
from gvm_stream.verify.parts.judge_prompt import messages_of, read_reply, response_format
from gvm_stream.verify.parts.messages import PartResult
from gvm_stream.verify.parts.retry import RequestFailure, RetryPolicy
from gvm_stream.verify.reward.result import shortened
from gvm_stream.verify.verdict import VerdictScored, VerdictUnscorable, VerifyItem

CACHED = 20_000
"""Number of replies that a process keeps."""
FIRST_PAUSE_S = 0.5
TOKEN_CHARACTERS = 4
"""Number of characters that count as a token if an API reports no usage."""
CLIENT_CALLS = 8
"""Number of calls at once that share a client, whose connection pool takes quadratic time."""


class Judgement(NamedTuple):
    scores: list[float]
    reason: str
    positions: Sequence[int] = ()
    """Position of each response in the request, by which the reason may name it."""


@dataclass
class _Question:
    """What the calls with equal responses share."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    failure: RequestFailure | None = None


class Judge:
    def __init__(self, settings: JudgeSection, concurrency: int) -> None:
        """Raise ConfigError if the key is missing."""
        self._settings, self._key = settings, api_key(settings)
        self._clients = [
            openai.AsyncOpenAI(base_url=settings.url, api_key=self._key or "none", max_retries=0, timeout=None)
            for _ in range(0, concurrency, CLIENT_CALLS)
        ]
        self._cache: LRUCache[bytes, Judgement] = LRUCache(CACHED)
        self._asking: WeakValueDictionary[bytes, _Question] = WeakValueDictionary()
        self._policy = RetryPolicy(
            retries=settings.retries, total_s=settings.total_s, first_pause_s=FIRST_PAUSE_S, concurrency=concurrency
        )
        self._takes_schema = True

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
        key = blake2b(msgspec.msgpack.encode((item.question, item.answer, responses)), digest_size=16).digest()
        question = self._asking.setdefault(key, _Question())
        earlier = question.failure
        async with question.lock:
            if question.failure and question.failure is not earlier:
                return question.failure
            if item.control or key not in self._cache:
                shuffled = random.Random(key).sample(responses, len(responses))
                found: Judgement | RequestFailure = await self._policy.call(
                    lambda left_s: self._ask(item, shuffled, spent, left_s, schema=self._takes_schema)
                )
                if isinstance(found, RequestFailure):
                    question.failure = found
                    return found
                positions = [shuffled.index(one) for one in responses]
                self._cache.setdefault(key, Judgement([found.scores[at] for at in positions], found.reason, positions))
            return self._cache[key]

    async def _ask(
        self, item: VerifyItem, responses: list[str], spent: PartResult, left_s: float, *, schema: bool
    ) -> Judgement | RequestFailure:
        settings, text = self._settings, ""
        try:
            async with asyncio.timeout(min(settings.timeout_s, left_s)):
                text = await self._request(item, responses, spent, schema=schema)
            self._takes_schema &= schema
            found: Judgement | RequestFailure = Judgement(*read_reply(text, len(responses)))
        except openai.APIStatusError as error:
            status = error.status_code
            failure = RequestFailure.of_reply(
                status, self._without_key_parts(error.response.text), error.response.headers
            )
            if status in (400, 422) and schema and not failure.fault:  # not every API has structured output
                return await self._ask(item, responses, spent, left_s, schema=False)
            if status == 401:
                words = failure.reason.removeprefix("status 401")
                return replace(failure, reason=f"status 401 for the key in {settings.api_key_env}{words}")
            return failure
        except openai.APIError:
            return RequestFailure(f"no connection to {settings.url}", "unavailable")
        except TimeoutError:
            found = RequestFailure(
                f"no reply within verifier.judge.timeout_s = {settings.timeout_s:g}", "error", timed_out=True
            )
        except ValueError as error:
            sys.stderr.write(f"the judge has sent {error}: {self._hidden(text)[-500:]!r}\n")
            found = RequestFailure(str(error))
        spent.calls += 1
        return found

    async def _request(self, item: VerifyItem, responses: list[str], spent: PartResult, *, schema: bool) -> str:
        """Return the text of the reply. Raise ValueError if it has none, and the errors of the client."""
        settings = self._settings
        body = ({"response_format": response_format(len(responses))} if schema else {}) | settings.options
        messages: Any = messages_of(settings.rubric, item, responses)
        chat = random.choice(self._clients).chat
        try:
            reply = await chat.completions.create(model=settings.model, messages=messages, extra_body=body)
            text, finish = reply.choices[0].message.content, reply.choices[0].finish_reason
            counted = max(int(reply.usage.total_tokens or 0), 0) if reply.usage else 0
            spent.tokens += counted or len(f"{messages}{text}") // TOKEN_CHARACTERS
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            raise ValueError("a reply that is no chat completion") from error
        if finish == "length":
            raise ValueError("a truncated reply (raise max_completion_tokens in verifier.judge.options)")
        return str(text)

    def _without_key_parts(self, text: str) -> str:
        """A refusal may quote the beginning or the end of the key."""
        ends = (self._key[:6], self._key[-4:]) if len(self._key) > 10 else ()
        return re.sub(
            r"[\w*.-]+", lambda word: "***" if any(end in word[0] for end in ends) else word[0], self._hidden(text)
        )

    def _hidden(self, text: str) -> str:
        return text.replace(self._key, "***") if self._key else text


def win_rates(scores: Sequence[float]) -> list[float]:
    """Return for each score the share of the others that it beats. A tie counts half."""
    wins = [sum((score > other) + (score == other) / 2 for other in scores) - 0.5 for score in scores]
    return [won / (len(scores) - 1) if scores[1:] else 0.5 for won in wins]
