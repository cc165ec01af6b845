"""The `AsyncOpenAI` client that an agent gets.

All rollouts of a worker share one core, so it leaves out the two slowest steps of a request: the comparison of every
message with OpenAI's type hints, and the connection to the endpoint, which is in the same process.
"""

from __future__ import annotations

import asyncio
import json
import ssl
from contextlib import suppress
from functools import cached_property, wraps
from typing import Any

from openai import AsyncOpenAI, DefaultAsyncHttpxClient
from openai.resources.chat import AsyncChat, AsyncCompletions

from gvm_stream.tasks.environments.endpoint import Endpoint
from gvm_stream.verify.parts.openai_client import httpx, without_openai_headers

CREATE = AsyncCompletions.create
"""The method before any tracing library has replaced it."""


def make_client(endpoint: Endpoint, url: str, key: str, tls: ssl.SSLContext) -> AsyncOpenAI:
    """Return a client that uses no proxy. It waits without limit, since a retry would be sampled again."""
    hooks = {"request": [without_openai_headers(url, key)]}
    http = DefaultAsyncHttpxClient(transport=_DirectTransport(endpoint, url, tls), trust_env=False, event_hooks=hooks)
    return _Client(base_url=url, api_key=key, http_client=http, timeout=None, max_retries=0)


class _DirectTransport(httpx.AsyncHTTPTransport):
    """Passes chat requests to the endpoint by a call, from any event loop. Other requests are sent as usual."""

    def __init__(self, endpoint: Endpoint, url: str, tls: ssl.SSLContext) -> None:
        super().__init__(verify=tls, trust_env=False)
        self._endpoint, self._chat_url = endpoint, f"{url}/chat/completions"

    async def handle_async_request(self, request: Any) -> Any:  # noqa: ANN401
        if (request.method, str(request.url)) != ("POST", self._chat_url) or not self._endpoint.admits(request.headers):
            return await super().handle_async_request(request)
        try:
            async with asyncio.timeout(request.extensions.get("timeout", {}).get("read")):
                reply = await self._endpoint.chat(request.headers, await request.aread())
        except TimeoutError as error:
            raise httpx.ReadTimeout("the model has not replied in time", request=request) from error
        return httpx.Response(reply.status, headers=[*reply.headers.items()], stream=httpx.ByteStream(reply.body))


class _Completions(AsyncCompletions):
    @wraps(CREATE)
    async def create(self, **fields: Any) -> Any:  # noqa: ANN401
        """Send messages and tools in `extra_body`, which is taken as it is, unless a tracing library reads them."""
        if AsyncCompletions.create is CREATE:
            lists = {name: fields[name] for name in ("messages", "tools") if isinstance(fields.get(name), list)}
            with suppress(AttributeError):  # iterators and omitted values need the usual conversion
                plain = json.dumps(lists, default=lambda model: model.model_dump(mode="json", exclude_unset=True))
                extra = {**json.loads(plain), **(fields.get("extra_body") or {})}
                fields |= {**dict.fromkeys(lists, ()), "extra_body": extra}
        return await super().create(**fields)


class _Chat(AsyncChat):
    def __init__(self, client: AsyncOpenAI) -> None:
        super().__init__(client)
        self.completions = _Completions(client)


class _Client(AsyncOpenAI):
    @cached_property
    def chat(self) -> AsyncChat:
        return _Chat(self)
