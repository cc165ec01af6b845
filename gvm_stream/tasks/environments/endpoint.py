"""The address at which agents and environments find the model.

Agents get OpenAI's chat completions, and `verifiers` the route of vLLM that takes and gives token ids. The server
listens on loopback only, and passes a request on to the producer if it has the key of a rollout in flight. It has its
own thread, so that a synchronous client does not wait for itself.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from http import HTTPStatus

from aiohttp import web
from anyio.from_thread import start_blocking_portal

from gvm_stream.tasks.environments import messages as m
from gvm_stream.tasks.environments.agents.rendering import WorkerRenderer
from gvm_stream.tasks.environments.link import ProducerLink

SPEAKER = "X-Session-ID"
"""HTTP header in which `verifiers` names the conversation of a request. It serves as the key. That of a
sub-agent has a colon and a further name."""
FIELDS = "request_fields"
"""Sampling parameter with the fields of the chat request that `verifiers` has rendered."""


class Endpoint:
    def __init__(self, link: ProducerLink) -> None:
        self._link, self._renderer = link, WorkerRenderer(link.setup)

    @contextmanager
    def serving(self) -> Iterator[str]:
        """Yield the base URL."""
        with start_blocking_portal() as portal, portal.wrap_async_context_manager(self._site()) as url:
            yield url

    @asynccontextmanager
    async def _site(self) -> AsyncIterator[str]:
        application = web.Application(client_max_size=2**30)
        application.router.add_get("/v1/models", self._models)
        if self._link.setup.agent:
            application.router.add_post("/v1/chat/completions", self._chat)
            application.router.add_route("*", "/{path:.*}", self._unknown)
        else:
            application.router.add_post("/inference/v1/generate", self._generate)
        runner = web.AppRunner(application, access_log=None, shutdown_timeout=1)
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", 0, backlog=4096).start()
            yield f"http://127.0.0.1:{runner.addresses[0][1]}/v1"
        finally:
            await runner.cleanup()

    async def _models(self, request: web.Request) -> web.Response:
        setup = self._link.setup
        if setup.agent and not self.admits(request.headers):
            return _unauthorized()
        # The producer keeps to the length of the context, and has to see a prompt that exceeds it.
        card = {"id": setup.model, "object": "model", "created": 0, "owned_by": "gvm-stream"}
        return web.json_response({"object": "list", "data": [card]})

    async def _unknown(self, request: web.Request) -> web.Response:
        reason = f"{request.method} {request.path} is not served; expected chat completions (POST /v1/chat/completions)"
        return _error(HTTPStatus.NOT_FOUND, reason, "unknown_url")

    async def _chat(self, request: web.Request) -> web.Response:
        if not self.admits(request.headers):
            return _unauthorized()
        return await self.chat(request.headers, await request.read())

    def admits(self, headers: Mapping[str, str]) -> bool:
        return self._link.admits(_key(headers))

    async def chat(self, headers: Mapping[str, str], body: bytes) -> web.Response:
        """Answer a request for chat completions, in any event loop."""
        request = m.ChatRequest(body=body, rendered=await self._renderer.tokens(body))
        reply = await self._link.ask(_key(headers), request)
        if not isinstance(reply, m.ChatResponse):
            return _unauthorized()
        if reply.problem:
            return _error(HTTPStatus.BAD_REQUEST, reply.problem, reply.code)
        return web.Response(body=reply.body, content_type="text/event-stream" if reply.stream else "application/json")

    async def _generate(self, request: web.Request) -> web.Response:
        speaker = request.headers.get(SPEAKER, "").partition(":")[0]
        if not self._link.admits(speaker):
            return _unauthorized()
        body = await request.json()
        if "features" in body or "content_parts" in body:
            raise web.HTTPUnprocessableEntity(text="gvm-stream trains on text only, not on pictures or sound")
        sampling = body["sampling_params"]
        turn = m.Turn(
            speaker=speaker,
            prompt=tuple(body["token_ids"]),
            max_tokens=sampling.get("max_tokens"),
            stop_token_ids=tuple(sampling.get("stop_token_ids") or ()),
            fields={"stop": sampling.get("stop"), **sampling.get(FIELDS, {})},
        )
        completion = await self._link.ask(speaker, turn)
        if not isinstance(completion, m.TurnCompletion):
            return _unauthorized()
        if completion.problem:
            code = m.NO_ROOM if completion.truncated else m.INVALID
            return _error(HTTPStatus.BAD_REQUEST, completion.problem, code)
        logprobs = [
            {"token": f"token_id:{token}", "logprob": logprob}
            for token, logprob in zip(completion.tokens, completion.logprobs, strict=True)
        ]
        choice = {
            "index": 0,
            "token_ids": completion.tokens,
            "logprobs": {"content": logprobs},
            "finish_reason": "length" if completion.truncated else "stop",
        }
        return web.json_response({"request_id": f"turn-{completion.turn}", "choices": [choice]})


def _key(headers: Mapping[str, str]) -> str:
    return headers.get("Authorization", "").removeprefix("Bearer ")


def _unauthorized() -> web.Response:
    reason = "the key belongs to no rollout in flight; expected that of the client which this call of the agent got"
    return _error(HTTPStatus.UNAUTHORIZED, reason, "invalid_api_key")


def _error(status: HTTPStatus, reason: str, code: str) -> web.Response:
    error = {"message": reason, "type": "invalid_request_error", "code": code, "param": None}
    return web.json_response({"error": error}, status=status)
