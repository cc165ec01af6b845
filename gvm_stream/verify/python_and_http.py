"""The verifiers `python` and `http`, which get rewards from a function of the user or from a service."""

from __future__ import annotations

import asyncio
import http.client
import math
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import PurePath

import msgspec
from msgspec.structs import replace

from gvm_stream.common.credentials import hidden, map_texts
from gvm_stream.common.http_replies import open_url, too_large
from gvm_stream.common.user_code import import_class, with_options, with_secrets
from gvm_stream.config import VerifierSection
from gvm_stream.config.credentials import secrets_to_hide
from gvm_stream.config.verifier import FUNCTION, functions_of, service_token
from gvm_stream.errors import ConfigError
from gvm_stream.verify.parts.messages import PartCall, PartResult
from gvm_stream.verify.parts.retry import RequestFailure, RetryPolicy
from gvm_stream.verify.reward.result import figures, read_result, shortened
from gvm_stream.verify.reward.sums import weighted_sum
from gvm_stream.verify.reward_function import results, without_loop
from gvm_stream.verify.verdict import (
    Verdict,
    VerdictScored,
    VerdictUnscorable,
    Verifier,
    VerifyItem,
    failed,
    given_verdicts,
)
from gvm_stream.verify.wandb_log import collect_wandb_log

FIRST_PAUSE_S = 0.1
SHARE_OF_TIME = 0.9
"""Share of an item's time limit that may be spent on requests. The rest is for the way of the verdict to the pool."""
LONGEST_REPLY = 1 << 20
"""Largest number of bytes of a reply that are read."""


def python(settings: VerifierSection, item: VerifyItem) -> Verdict:
    """Return the reward of the user's function, or the weighted sum of those of several."""
    summands = list(function_verdicts(settings, item))
    _, weight, verdict = summands[0]
    if len(summands) > 1:
        return weighted_sum(summands)
    if verdict is None:
        source = f"verifier.function {settings.function or next(iter(settings.functions))}"
        return VerdictUnscorable(f"{source} returned None, which means that the response cannot be judged", "external")
    if weight != 1 and isinstance(verdict, VerdictScored):
        return replace(verdict, reward=weight * verdict.reward, parts={summands[0][0]: verdict.reward} | verdict.parts)
    return verdict


def function_verdicts(settings: VerifierSection, item: VerifyItem) -> Iterator[tuple[str, float, Verdict | None]]:
    """Yield what `weighted_sum` takes."""
    given = given_verdicts(item)
    for name, (_, weight) in functions_of(settings).items():
        part = FUNCTION + name
        yield name, weight, given[part] if part in given else called(settings, PartCall(part, [item])).verdicts[0]


def called(settings: VerifierSection, call: PartCall) -> PartResult:
    """Return the verdicts of a function or of the service, outside an event loop."""
    if call.part == "http":
        return PartResult([http_service(settings, item) for item in call.items])
    return without_loop(awaited_function(settings, call.part, call.items))


async def awaited_function(settings: VerifierSection, part: str, items: Sequence[VerifyItem]) -> PartResult:
    """Return the verdicts of a function on responses to one prompt, which it gets in one call."""
    path, _ = functions_of(settings)[part.removeprefix(FUNCTION)]
    logged: dict[object, object] = {}
    remarks: list[list[str]] = [[] for _ in items]
    collect_wandb_log(logged)
    try:
        options = with_secrets(settings.function_kwargs, "verifier.function_kwargs")
        values = await results(path, items, options, logged, remarks)
    except (asyncio.CancelledError, GeneratorExit, KeyboardInterrupt, SystemExit):
        raise
    except BaseException as error:  # such as the time-out of math_verify; no response is wrong for it
        return PartResult([failed("python", error)] * len(items))
    return PartResult([_function_verdict(path, value, logged, own) for value, own in zip(values, remarks, strict=True)])


def _function_verdict(path: str, value: object, logged: dict[object, object], remarks: list[str]) -> Verdict | None:
    if value is None:
        return None
    verdict = read_result(value, f"verifier.function {PurePath(path).name} returned")
    if not isinstance(verdict, VerdictScored):
        return verdict
    explanation = shortened("; ".join(filter(None, [verdict.explanation, *remarks])))
    return replace(verdict, parts=verdict.parts | figures(logged), explanation=explanation)


class HttpVerifier:
    """Takes the `reward` in the JSON reply to a POST request with {"prompt", "response", "answer"}."""

    def __init__(self, settings: VerifierSection) -> None:
        """Raise ConfigError if the token is missing."""
        self._options, self._token = settings.http, service_token(settings.http)
        self._secrets = [self._token, *secrets_to_hide({"verifier.http.url": settings.http.url})]
        self._name = self._hidden(settings.http.url)
        self._policy = RetryPolicy(
            retries=settings.http.retries,
            total_s=SHARE_OF_TIME * settings.timeout_s,
            first_pause_s=FIRST_PAUSE_S,
            concurrency=settings.concurrency,
        )

    async def __call__(self, items: Sequence[VerifyItem]) -> PartResult:
        return PartResult([await self.verdict(item) for item in items])

    async def verdict(self, item: VerifyItem) -> Verdict:
        body = msgspec.json.encode({"prompt": item.prompt, "response": item.response, "answer": item.answer})
        reply: bytes | RequestFailure = await self._policy.call(lambda left: asyncio.to_thread(self._post, body, left))
        if isinstance(reply, RequestFailure):
            return VerdictUnscorable(f"{self._name}: {reply.reason}", "external", reply.fault)
        return self._read(reply)

    def _post(self, body: bytes, max_s: float) -> bytes | RequestFailure:
        request = urllib.request.Request(
            self._options.url, data=body, headers={"Content-Type": "application/json", "Accept": "application/json"}
        )
        if self._token:
            request.add_unredirected_header("Authorization", f"Bearer {self._token}")
        try:
            with open_url(request, min(self._options.timeout_s, max_s)) as reply:
                read = reply.read(LONGEST_REPLY + 1)
            return read if len(read) <= LONGEST_REPLY else RequestFailure(str(too_large(LONGEST_REPLY)), retry=False)
        except urllib.error.HTTPError as error:
            words = ""
            with error, suppress(OSError, http.client.HTTPException):
                words = self._hidden(error.read(LONGEST_REPLY).decode(errors="replace"))
            return RequestFailure.of_reply(
                error.code, words, {name.lower(): value for name, value in error.headers.items()}
            )
        except (OSError, http.client.HTTPException) as error:
            unsent = isinstance(error, urllib.error.URLError)
            return RequestFailure(
                self._hidden(f"{type(error).__name__}: {error}"), "unavailable" if unsent else "error"
            )

    def _read(self, reply: bytes) -> Verdict:
        try:
            reward = msgspec.json.decode(reply, type=_Reply).reward
            others = {key: value for key, value in msgspec.json.decode(reply).items() if key != "reward"}
            return read_result(map_texts(self._hidden, others) | {"score": reward}, f"{self._name} replied")
        except msgspec.DecodeError as error:
            return VerdictUnscorable(f'{self._name}: the reply is not JSON with a number "reward": {error}', "external")

    def _hidden(self, text: str) -> str:
        return hidden(text, *self._secrets)


def http_service(settings: VerifierSection, item: VerifyItem) -> Verdict:
    """Return the verdict of the service, outside an event loop."""
    return asyncio.run(HttpVerifier(settings).verdict(item))


class _Reply(msgspec.Struct):
    reward: bool | float


def own_verifier(settings: VerifierSection) -> Verifier:
    """Return the user's verifier `verifier.kind`. Raise ConfigError if it cannot be made."""
    try:
        found = import_class("verifier.kind", settings.kind, Verifier)
        if found.verify is Verifier.verify:
            raise ValueError(f'verifier.kind = "{settings.kind}" has no method verify(self, item)')
        return with_options(found, settings.kind, "verifier.options", settings.options)
    except ValueError as error:
        raise ConfigError(str(error)) from error


def own_verdict(settings: VerifierSection, item: VerifyItem) -> Verdict:
    verdict: object = own_verifier(settings).verify(item)
    if isinstance(verdict, VerdictUnscorable) or (isinstance(verdict, VerdictScored) and math.isfinite(verdict.reward)):
        return verdict
    raise TypeError(f"it returned {verdict!r}, expected a VerdictScored with a finite reward or a VerdictUnscorable")
