"""A client for the HTTP routes of one `vllm serve` process: generation, scores, load and weight updates."""

from __future__ import annotations

import json
import re
import secrets
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from types import MappingProxyType
from typing import Any

import httpx2
import msgspec
import numpy as np
import trio

from gvm_stream.common.credentials import hidden
from gvm_stream.common.http_replies import (
    ENCODINGS,
    SERVER_BYTES,
    UnreadableReply,
    receive_body,
    receive_lines,
    scores_limit,
)
from gvm_stream.config.rules.engine import VLLM_RANKS
from gvm_stream.errors import ModelError
from gvm_stream.producers.engines.base import EngineLoad, Float32, Int32, Request
from gvm_stream.producers.engines.vllm.kept import kept_of
from gvm_stream.producers.engines.vllm.pixels import VllmPrompt
from gvm_stream.producers.engines.vllm.server_images import content_of, flags_to_change, has_pixel_cache
from gvm_stream.stream.protocol.weight_messages import CallName

ANSWER_S = 30.0
"""Longest wait in seconds for the answer to a quick request. A server that takes longer counts as dead."""
WORK_S = 600.0
"""Longest wait in seconds for a slow request, such as loading large weights, or a score that waits for running
requests."""
STREAM_INTERVAL = 8
"""Number of tokens between two messages of a generation."""
API_KEY = "VLLM_API_KEY"
"""Environment variable with the key of servers that were started with --api-key. vLLM's own commands read it, too."""
NEUTRAL = {"top_p": 1.0, "top_k": 0, "min_p": 0.0, "repetition_penalty": 1.0, "presence_penalty": 0.0}
"""Sampling parameters sent with every request, because missing ones may be taken from the checkpoint."""
LOAD = re.compile(r"^vllm:(\w+)(?:\{[^}]*\})? (\S+)$", re.MULTILINE)
WORK = ("generation_tokens_total", "prompt_tokens_total", "kv_cache_usage_perc")
"""Metrics that change while a server computes. During a chunked prefill only the last does."""
GENERATE = "inference/v1/generate"
LOAD_ADAPTER = "v1/load_lora_adapter"
ADAPTER_NAME = "gvm-stream"
JSON = {"content-type": "application/json"}
AWAY = (429, 502, 503, 504)
"""Statuses by which a server or its proxy says that it cannot serve now."""


class Unreachable(ModelError):
    """A server does not answer, the connection broke, or a proxy says that the server is away."""


class StreamChunk(msgspec.Struct, frozen=True):
    tokens: list[int]
    logprobs: list[float]
    finish: str
    """Reason for the end of the generation in the last part; empty in all others."""
    spans: tuple[tuple[int, int, int], ...]
    """Tuples (policy version, start, end) over the whole generation, in the last part."""
    kept: list[Int32] = []


class VllmServer:
    """One server. Every problem with it is raised as a `ModelError` with its URL."""

    def __init__(self, url: str, client: httpx2.AsyncClient) -> None:
        self.url, self._client = url.rstrip("/"), client
        self._ranks = 1
        """Number of data-parallel copies of the model behind the URL."""
        self._takes_seeds = self._keeps_pixels = False
        self._uploads: dict[tuple[str, ...], trio.Event] = {}
        """Salt and items of a prompt -> whether the server has answered the first request with them."""
        self._open: set[trio.CancelScope] = set()
        """Requests that wait for their answer, other than generations."""
        self.activity = 0
        """Number of times that `load` has found the `WORK` metrics changed."""
        self._work: list[list[float] | None] = []
        self._model: dict[str, str] = {}
        """The field by which a request names the adapter; empty until the server has one of this run."""

    def hang_up(self) -> None:
        """Make the requests that wait for an answer raise `Unreachable`. A host that has vanished closes no
        connection, and a slow request would wait for `WORK_S`."""
        for scope in self._open:
            scope.cancel()

    async def generate(
        self,
        key: str,
        request: Request,
        end_tokens: list[int],
        salt: str,
        seed: int,
        *,
        versioned: bool = True,
        prompt: VllmPrompt | None = None,
        logprobs: int = 0,
    ) -> AsyncIterator[StreamChunk]:
        """Yield the parts of a generation until it ends, also when `abort` ends it.

        Every request needs a `seed` of its own, because all servers have the same seed unless they are told otherwise,
        and would then give the same responses. `start` finds out whether the server takes it. Without
        `versioned`, the server need not have weights of a run, and the parts have no spans. A request with images needs
        its `prompt`. If the server keeps pixels, only the first request of a group brings them. The kept tokens are
        read from the number of `logprobs`.
        """
        sampling = {
            **NEUTRAL,
            "temperature": request.temperature,
            "top_p": request.top_p,
            "top_k": request.top_k,
            "min_p": request.min_p,
            "seed": seed if self._takes_seeds else None,
            "max_tokens": request.max_tokens,
            "stop_token_ids": [*end_tokens, *request.stop_token_ids],
            "ignore_eos": True,  # `stop_token_ids` has all end tokens
            "logprobs": logprobs,
            "detokenize": False,
            "stream_interval": STREAM_INTERVAL,
        }
        body = {"request_id": key, "sampling_params": sampling, "stream": True, "cache_salt": salt, **self._model}
        max_bytes = scores_limit(request.max_tokens, logprobs)
        stream = partial(self._stream, versioned=versioned, kept=logprobs > 0, max_bytes=max_bytes)
        prompt, answered = prompt or VllmPrompt(request.prompt_tokens.tolist()), trio.Event()
        if self._keeps_pixels and prompt.placeholders:
            first = self._uploads.setdefault((salt, *(one.item.name for one in prompt.placeholders)), answered)
            if first is not answered:
                await first.wait()
                try:
                    async for chunk in stream(content_of(body, prompt, salt, pixels=False)):
                        answered.set()
                        yield chunk
                    return
                except ModelError as error:  # a server that has dropped the pixels reports only an internal error
                    if answered.is_set() or isinstance(error, Unreachable):
                        raise
        try:
            async for chunk in stream(content_of(body, prompt, salt)):
                answered.set()
                yield chunk
        finally:
            answered.set()

    async def _stream(
        self, content: dict[str, Any], versioned: bool, kept: bool, max_bytes: int
    ) -> AsyncIterator[StreamChunk]:
        with _reaching(self.url):
            async with self._client.stream(
                "POST", f"{self.url}/{GENERATE}", headers=JSON | ENCODINGS, **content
            ) as answer:
                if answer.status_code != httpx2.codes.OK:
                    restarted = self._model and answer.status_code == httpx2.codes.NOT_FOUND
                    kind = Unreachable if restarted or answer.status_code in AWAY else ModelError
                    raise kind(f"the server {self.url} refuses a generation: {_error_text(await _whole(answer))}")
                async for line in receive_lines(answer, max_bytes):
                    if line.startswith(b"data: {"):
                        yield chunk_of(
                            json.loads(line.removeprefix(b"data: ")), self.url, versioned=versioned, kept=kept
                        )

    async def abort(self, keys: list[str]) -> None:
        await self._post("abort_requests", {"request_ids": [f"generate-tokens-{key}" for key in keys]})

    async def score(self, tokens: Int32 | VllmPrompt) -> Float32:
        """Return the log-probs of all tokens but the first, with a row for each data-parallel copy of the model."""
        prompt = tokens if isinstance(tokens, VllmPrompt) else VllmPrompt(tokens.tolist())
        return np.stack([await self._score(prompt, secrets.token_hex(8), rank) for rank in range(self._ranks)])

    async def _score(self, prompt: VllmPrompt, salt: str, rank: int = 0, *, pixels: bool = True) -> Float32:
        sampling = {**NEUTRAL, "temperature": 1.0, "max_tokens": 1, "prompt_logprobs": 0, "detokenize": False}
        content = content_of({"sampling_params": sampling, **self._model}, prompt, salt, pixels=pixels)
        headers = {"x-data-parallel-rank": str(rank)} if self._ranks > 1 else {}
        answer = (await self._ask("POST", GENERATE, content, WORK_S, JSON | headers)).json()
        rows, tokens = answer["prompt_logprobs"][1:], prompt.token_ids
        return np.array([row[str(token)]["logprob"] for row, token in zip(rows, tokens[1:], strict=True)], np.float32)

    async def load(self) -> EngineLoad:
        answer = await self._ask("GET", "metrics", None, ANSWER_S)
        found: dict[str, list[float]] = {}
        for name, value in LOAD.findall(answer.text):
            found.setdefault(name, []).append(float(value))  # there is one value for each data-parallel rank
        before, self._work = self._work, [found.get(name) for name in WORK]
        self.activity += self._work != before
        try:
            self._ranks = len(found["num_requests_running"])
            return EngineLoad(
                running=int(sum(found["num_requests_running"])),
                waiting=int(sum(found["num_requests_waiting"])),
                cache_used=max(found["kv_cache_usage_perc"]),
                preemptions=int(sum(found["num_preemptions_total"])),
            )
        except KeyError as missing:
            raise ModelError(
                f"the server {self.url} shows no vllm:{missing.args[0]} at /metrics: start it without "
                "--disable-log-stats"
            ) from missing

    async def pause(self, *, clear_cache: bool, step_s: float = 0.0) -> None:
        """Stop generating until `resume`. With `clear_cache`, running requests are computed again afterwards. The
        server first ends the steps in flight, which may take `step_s`. Their tokens thus have the old version."""
        self._uploads.clear()
        await self._post(f"pause?mode=keep&clear_cache={str(clear_cache).lower()}", {}, max(ANSWER_S, step_s))

    async def resume(self) -> None:
        await self._post("resume", {})

    async def update(self, info: dict[str, Any], version: int) -> None:
        await self._post("start_weight_update", {})
        try:
            await self._post("update_weights", {"update_info": info}, WORK_S)
        except ModelError:
            await self._leave_update()
            raise
        await self._post("finish_weight_update", {"weight_version": str(version)})
        if (folder := info.get("adapter_folder")) and not self._model:
            with suppress(ModelError):  # there is one only if an earlier producer has left it
                await self._post("v1/unload_lora_adapter", {"lora_name": ADAPTER_NAME})
            await self._post(LOAD_ADAPTER, {"lora_name": ADAPTER_NAME, "lora_path": folder}, WORK_S)
            self._model = {"model": ADAPTER_NAME}

    async def workers(self) -> int:
        answer: int = (await self._ask("GET", "get_world_size", None, ANSWER_S)).json()["world_size"]
        return answer

    async def call(self, name: CallName, info: dict[str, Any]) -> None:
        """Carry out a call of vLLM's trainer side in the workers of the server."""
        bodies = {"init_weight_transfer_engine": {"init_info": info}, "update_weights": {"update_info": info}}
        await self._post(name, bodies.get(name, info if name == "finish_weight_update" else {}), WORK_S)

    async def start(self, version: int, longest: int, *, by_file: bool, lora_rank: int = 0, logprobs: int = 0) -> None:
        """Prepare the server for requests and weight updates, beginning with policy version `version`. Raise
        `ModelError` if it cannot run sequences of `longest` tokens, take adapters of `lora_rank`, or report this number
        of `logprobs`."""
        model = (await self._ask("GET", "v1/models", None, ANSWER_S)).json()["data"][0]
        if model["max_model_len"] < longest:
            raise ModelError(
                f"the server {self.url} runs sequences of at most {model['max_model_len']} tokens, {longest} are "
                "needed: start it with a larger --max-model-len"
            )
        settings = await self._settings()
        scheduler = settings["scheduler_config"]
        # On a CPU, vLLM fails when it computes a prompt in several parts and the request has a seed.
        self._takes_seeds = settings["device_config"]["device"] != "cpu" or not scheduler["enable_chunked_prefill"]
        if lora_rank and lora_rank > (settings["lora_config"] or {}).get("max_lora_rank", 0):
            raise ModelError(
                f"the server {self.url} takes no adapter of learner.lora_rank = {lora_rank}: start it with "
                f"--enable-lora --max-lora-rank {next(rank for rank in VLLM_RANKS if rank >= lora_rank)} and "
                "VLLM_ALLOW_RUNTIME_LORA_UPDATING=1"
            )
        if logprobs and 0 <= settings["model_config"]["max_logprobs"] < logprobs:
            raise ModelError(
                f"the server {self.url} cannot say which tokens sampling.top_p, top_k and min_p keep: start it with "
                f"--max-logprobs {logprobs}"
            )
        self._model = {}
        if by_file:
            await self._post("init_weight_transfer_engine", {"init_info": {}})
        await self._leave_update()  # a producer may have been killed during it
        await self._post("resume", {})
        await self._post("update_weight_version", {"new_version": str(version)})
        await self.load()  # finds the number of ranks
        await self.score(np.zeros(2, np.int32))

    async def start_images(self, probe: VllmPrompt, tile_size: int) -> None:
        """Prepare the server for images, and find out with a `probe` whether it keeps their pixels."""
        settings, salt = await self._settings(), secrets.token_hex(8)
        if changes := flags_to_change(settings, tiles=bool(tile_size)):
            raise ModelError(
                f"data.images = true, and the server {self.url} cannot take images: start it {' and '.join(changes)}"
            )
        if tile_size:
            await self._post("collective_rpc", {"method": "set_tile_size", "args": [str(tile_size)]})
        self._keeps_pixels = False
        if has_pixel_cache(settings):
            await self._score(probe, salt)
            with suppress(ModelError):  # vLLM 0.35 does not cache pixels that it has not made itself
                await self._score(probe, salt, pixels=False)
                self._keeps_pixels = True

    async def _settings(self) -> dict[str, Any]:
        return dict((await self._ask("GET", "server_info?config_format=json", None, WORK_S)).json()["vllm_config"])

    async def _leave_update(self) -> None:
        """End an update that was not finished, in those workers that are still in it."""
        with suppress(ModelError):
            await self._post("finish_weight_update", {})

    async def _post(self, route: str, body: dict[str, Any], wait_s: float | None = None) -> httpx2.Response:
        return await self._ask("POST", route, {"json": body}, wait_s or ANSWER_S)

    async def _ask(
        self,
        method: str,
        route: str,
        content: dict[str, Any] | None,
        wait_s: float,
        headers: Mapping[str, str] = MappingProxyType({}),
    ) -> httpx2.Response:
        # A server closes the connection after an error, and a reused one could fail the next request.
        url, headers = f"{self.url}/{route}", {"connection": "close", **ENCODINGS, **headers}
        with _reaching(self.url), self._until_disconnected():
            async with self._client.stream(method, url, timeout=wait_s, headers=headers, **content or {}) as streamed:
                answer = await _whole(streamed)
        name = route.partition("?")[0]
        if answer.status_code == httpx2.codes.UNAUTHORIZED:
            raise ModelError(
                f"the server {self.url} wants an API key: set the environment variable {API_KEY} of the producer to it"
            )
        if answer.status_code == httpx2.codes.NOT_FOUND and ADAPTER_NAME not in answer.text:
            variable = "VLLM_ALLOW_RUNTIME_LORA_UPDATING" if name == LOAD_ADAPTER else "VLLM_SERVER_DEV_MODE"
            raise ModelError(f"the server {self.url} has no route {name}: start it with {variable}=1")
        if answer.status_code != httpx2.codes.OK:
            raise (Unreachable if answer.status_code in AWAY else ModelError)(
                f"the server {self.url} answers {name} with {_error_text(answer)}"
            )
        return answer

    @contextmanager
    def _until_disconnected(self) -> Iterator[None]:
        with trio.CancelScope() as scope:
            self._open.add(scope)
            try:
                yield
            finally:
                self._open.remove(scope)
        if scope.cancelled_caught:
            raise Unreachable(f"the server {self.url} cannot be reached: it has stopped answering")


async def _whole(streamed: httpx2.Response) -> httpx2.Response:
    return httpx2.Response(streamed.status_code, content=await receive_body(streamed, SERVER_BYTES))


def _error_text(answer: httpx2.Response) -> str:
    return f"status {answer.status_code}: {' '.join(hidden(answer.text).split())[:300] or answer.reason_phrase}"


@contextmanager
def _reaching(url: str) -> Iterator[None]:
    try:
        yield
    except httpx2.HTTPError as error:
        raise Unreachable(f"the server {url} cannot be reached: {str(error) or type(error).__name__}") from error
    except UnreadableReply as error:
        raise ModelError(f"the server {url} has sent {error}") from error


def chunk_of(message: dict[str, Any], url: str, *, versioned: bool = True, kept: bool = False) -> StreamChunk:
    """Return the part of a generation in `message`. Raise `ModelError` if the server reports an error."""
    if "error" in message:
        raise ModelError(f"the server {url} broke off a generation: {message['error']}")
    (choice,) = message["choices"]
    content = (choice["logprobs"] or {}).get("content") or []
    spans = (choice["weight_versions"] or []) if versioned else []
    if not all(str(span["version"]).isdigit() for span in spans):
        raise Unreachable(f"the server {url} has been restarted, and has no weights of this run")
    tokens, logprobs = choice["token_ids"] or [], [entry["logprob"] for entry in content]
    sets: list[Int32] = []
    if kept:
        rows = [[entry | {"token_id": id}, *entry["top_logprobs"]] for id, entry in zip(tokens, content, strict=True)]
        sets, logprobs = kept_of(*([[one[key] for one in row] for row in rows] for key in ("token_id", "logprob")))
    return StreamChunk(
        tokens=tokens,
        logprobs=logprobs,
        kept=sets,
        finish=choice["finish_reason"] or "",
        spans=tuple((int(span["version"]), span["start"], span["end"]) for span in spans),
    )
