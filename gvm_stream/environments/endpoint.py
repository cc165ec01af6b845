"""The address at which environments find the model: the part of vLLM's HTTP interface that takes and gives token ids.

It listens on this machine only and passes every request on to the producer's engine.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from aiohttp import web

from gvm_stream.environments.messages import TurnCompletion

SPEAKER = "X-Session-ID"
"""HTTP header that names the conversation of a request."""

Speak = Callable[[str, list[int], int | None, list[int]], Awaitable[TurnCompletion]]
"""Called with the conversation, the tokens that the model sees, the largest number of new ones, and the stop tokens."""


class Endpoint:
    def __init__(self, model: str, longest: int, speak: Speak) -> None:
        self._model, self._longest, self._speak = model, longest, speak
        self.url = ""

    async def start(self) -> None:
        application = web.Application(client_max_size=2**30)
        application.router.add_get("/v1/models", self._models)
        application.router.add_post("/inference/v1/generate", self._generate)
        runner = web.AppRunner(application, access_log=None)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        self.url = f"http://127.0.0.1:{runner.addresses[0][1]}/v1"

    async def _models(self, request: web.Request) -> web.Response:
        # A prompt must leave room for at least one token.
        card = {"id": self._model, "object": "model", "max_model_len": self._longest - 1}
        return web.json_response({"object": "list", "data": [card]})

    async def _generate(self, request: web.Request) -> web.Response:
        body = await request.json()
        if "features" in body or "content_parts" in body:
            raise web.HTTPUnprocessableEntity(text="gvm-stream trains on text only, not on pictures or sound")
        speaker = request.headers.get(SPEAKER, "")
        sampling = body["sampling_params"]
        stops = sampling.get("stop_token_ids") or []
        completion = await self._speak(speaker, body["token_ids"], sampling.get("max_tokens"), stops)
        if completion.problem:
            return _refused(completion.problem)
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


def _refused(reason: str) -> web.Response:
    error = {"message": reason, "type": "invalid_request_error", "code": "context_length_exceeded", "param": None}
    return web.json_response({"error": error}, status=400)
