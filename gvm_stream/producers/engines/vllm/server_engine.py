"""External `vllm serve` processes as an `Engine`.

The engine is synchronous, but its connections are asynchronous: a thread with a trio loop holds them and passes
everything that arrives through a queue, from which `step` takes it.
"""

from __future__ import annotations

import logging
import math
import os
import queue
import random
import secrets
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from tempfile import gettempdir
from typing import Literal, TypeVar

import httpx2
import numpy as np
import trio

from gvm_stream.config import VLLM_TEMPERATURES, StreamSection
from gvm_stream.errors import DataError, ModelError, WeightsError
from gvm_stream.models.vision.image_ids import PROBE
from gvm_stream.models.vision.processor import PromptImages
from gvm_stream.producers.engines.base import Completion, EngineLoad, Float32, Int32, Request
from gvm_stream.producers.engines.requests import QueuedEngine, completion_of, without_tokens
from gvm_stream.producers.engines.vllm.kept import logprobs_for, wanted_logprobs
from gvm_stream.producers.engines.vllm.pixels import VllmPrompt, VllmPrompts, max_model_len, tile_size
from gvm_stream.producers.engines.vllm.server_client import API_KEY, StreamChunk, Unreachable, VllmServer
from gvm_stream.stream.protocol.payload import Span
from gvm_stream.stream.weights.adapter_file import read_header
from gvm_stream.stream.weights.causal_lm import Shapes, check_weights_file
from gvm_stream.stream.weights.checksums import checksum
from gvm_stream.stream.weights.nccl_receiver import NcclWeights
from gvm_stream.stream.weights.vllm_adapter import FOLDER_PREFIX

log = logging.getLogger(__name__)

T = TypeVar("T")

STEP_S = 0.05
"""Maximum time in seconds that `step` waits for a message from the servers."""
LOOK_S = 1.0
"""Time in seconds between two requests for the load of the servers."""
ABORT_AGAIN_S = 0.2
"""Seconds after which an abort is repeated, because a server ignores one that arrives before its request."""
ABORT_S = 30.0
"""Seconds after which an aborted request is ended without its server, because its connection may be dead."""
KEPT_S = 2.0
"""Seconds for which an idle connection is kept. A server closes it after five, which could fail the next request."""
GIVE_UP_S = 10.0
"""Time in seconds for which the requests of a server that is left out may still end by themselves."""
RETRY_S = 10.0
"""Time in seconds until a server is tried again that answers, but could not be taken back."""
CONNECTS = 2
"""Number of retries of a failed connection."""
IDLE = EngineLoad(running=0, waiting=0, cache_used=0.0, preemptions=0)


@dataclass(eq=False)
class Replica:
    server: VllmServer
    load: EngineLoad = IDLE
    put_back: int = 0
    """Number of requests that a weight update has put back and that the server has not counted as preempted yet."""
    lost: ModelError | WeightsError | None = None
    """Why the server is left out; None while it gets requests."""
    lost_at: float = 0.0
    silent: bool = False
    """True while the server does not answer."""
    tried_at: float = -math.inf
    """Time of the last failed attempt to take the server back."""
    pull: Callable[[int], None] | None = None
    """Loads the weights of a version by NCCL; None if weights come from files."""
    seen_activity: int = 0
    """The server's `activity` at the last call of `advancing`."""

    def leave_out(self, error: ModelError | WeightsError) -> None:
        if not self.lost:
            log.warning("%s; it is left out until it is well", error)
            self.lost_at = time.monotonic()
        self.lost = error
        self.silent |= isinstance(error, Unreachable)  # until `_poll_load` gets an answer


@dataclass(eq=False)
class Sent:
    """A request at a server, with the tokens received so far."""

    request: Request
    key: str
    replica: Replica
    prompt: VllmPrompt
    tokens: list[int] = field(default_factory=list)
    logprobs: list[float] = field(default_factory=list)
    aborted: bool = False
    connection: trio.CancelScope = field(default_factory=trio.CancelScope)
    kept: list[Int32] = field(default_factory=list)


@dataclass(frozen=True)
class ChunkReceived:
    key: str
    chunk: StreamChunk


@dataclass(frozen=True)
class RequestFailed:
    key: str
    error: ModelError


def http_client() -> httpx2.AsyncClient:
    """Return a client for servers, with their key if the environment has one."""
    limits = httpx2.Limits(max_connections=None, max_keepalive_connections=None, keepalive_expiry=KEPT_S)
    key = os.environ.get(API_KEY)
    return httpx2.AsyncClient(
        transport=httpx2.AsyncHTTPTransport(limits=limits, retries=CONNECTS),
        timeout=httpx2.Timeout(30, read=None, pool=None),
        headers={"authorization": f"Bearer {key}"} if key else {},
    )


class VllmServerEngine(QueuedEngine):
    """An engine whose `slots` are shared among all servers. Each request goes to the server with the fewest. Requests
    with the same prompt go to the same server as long as no other has fewer, so that they share the prefix. A request
    that fails ends as `error`. A server that fails is left out. It may have been restarted meanwhile, so when it
    answers, the engine asks for its weights again (`wants_weights`), and `load_weights` takes the server back. The
    engine fails if it has had no server for half of `stream.progress_s`.

    Servers are started with VLLM_SERVER_DEV_MODE=1, --enable-scale-out, --logprobs-mode processed_logprobs and
    --weight-transfer-config '{"backend": "gvm"}', or "nccl" if `pull_as` is given. `stream` says how servers that
    cannot read the weights files reach the learner. `pull_as` is the name under which the servers take weights by NCCL;
    if it is empty, they load them from files. With a `lora_rank`, these are adapters. `top_k` is the largest of the
    requests that want their kept tokens.
    """

    _vllm_temperatures = VLLM_TEMPERATURES

    def __init__(
        self,
        servers: Sequence[str],
        shapes: Shapes,
        *,
        slots: int,
        max_length: int,
        vocabulary: int,
        end_tokens: Sequence[int],
        kv_policy: Literal["recompute", "keep"],
        stream: StreamSection | None = None,
        pull_as: str = "",
        version: int = 0,
        seed: int = 0,
        weights_cache: str = "",
        images: PromptImages | None = None,
        lora_rank: int = 0,
        top_k: int = 0,
    ) -> None:
        super().__init__(slots, max_length, vocabulary, kv_policy, version)
        self._shapes, self._end_tokens, self._stream = shapes, list(end_tokens), stream or StreamSection()
        self._salt, self._seeds = secrets.token_hex(8), random.Random(seed)
        """The salt names the weights in the servers' caches. A version may stand for others after a resume."""
        self._sent: dict[str, Sent] = {}
        self._by_id: dict[int, Sent] = {}
        self._started = self._preemptions = 0
        self._home: dict[bytes, Replica] = {}
        """Prompt -> the server that got its last request."""
        self._news: queue.SimpleQueue[ChunkReceived | RequestFailed | Exception] = queue.SimpleQueue()
        self._pull_as, self._longest = pull_as, max_model_len(max_length, images)
        self._images, self._prompts = images, VllmPrompts(images)
        self._probe = self._prompts.of(images.tokens(PROBE)) if images else None
        self._weights_cache = weights_cache
        self._lora_rank, self._logprobs, self._updated = lora_rank, logprobs_for(top_k, vocabulary), False
        self._adapter_folder = Path(weights_cache or gettempdir(), FOLDER_PREFIX + secrets.token_hex(8)).absolute()
        self._open(servers)
        try:
            for replica in self._replicas:
                try:
                    self._start(replica)
                except Unreachable as error:
                    replica.leave_out(error)
            if not self._healthy:
                raise ModelError(str(self._replicas[0].lost))
            for replica in self._replicas:
                self._spawn(self._poll_load, replica)
        except BaseException:
            self.close()
            raise

    @property
    def wants_weights(self) -> bool:
        return any(map(_may_return, self._replicas))

    def abort(self, ids: list[int]) -> None:
        self._abort_waiting(ids)
        for sent in [self._by_id[id] for id in ids if id in self._by_id]:
            if not sent.aborted:
                sent.aborted = True
                self._spawn(self._abort, sent)

    def step(self) -> list[Completion]:
        self._give_up()
        if well := self._healthy:
            for request in self._admitted(self._sent):
                self._send(request, well)
        if (self._sent or self._waiting) and not self._ended:
            self._take(STEP_S)
        # Take only what has arrived by now: servers may be faster than this thread, which has other things to do.
        for _ in range(self._news.qsize()):
            self._take(0)
        ended, self._ended = self._ended, []
        return ended

    def has_work(self) -> bool:
        return bool(self._waiting or self._sent or self._ended)

    def progress(self) -> dict[int, int]:
        running = {id: len(sent.tokens) for id, sent in self._by_id.items()}
        return dict.fromkeys(self._waiting, 0) | running

    def tokens_from(self, starts: Mapping[int, int]) -> dict[int, list[int]]:
        return {id: sent.tokens[starts[id] :] for id, sent in self._by_id.items() if id in starts}

    def advancing(self) -> set[int]:
        """Return the requests at servers that have computed since the last call, and those that wait for a slot."""
        active = [replica for replica in self._healthy if replica.server.activity != replica.seen_activity]
        for replica in active:
            replica.seen_activity = replica.server.activity
        ids = {id for id, sent in self._by_id.items() if sent.replica in active}
        return ids.union(self._waiting) if ids else ids

    def load(self) -> EngineLoad:
        loads = [replica.load for replica in self._healthy] or [IDLE]
        running = min(len(self._sent), sum(load.running for load in loads))
        return EngineLoad(
            running=running,
            waiting=len(self._waiting) + len(self._sent) - running,
            cache_used=max(load.cache_used for load in loads),
            preemptions=self._preemptions,
        )

    def load_weights(self, path: Path, version: int) -> None:
        """Load the weights into all servers at once, also into those that are to be taken back. Leave out those that
        cannot take them, unless all refuse them."""
        info = {} if self._pull_as else self._announcement(path, version)
        well, self._salt = self._healthy, secrets.token_hex(8)
        replicas = [*well, *filter(_may_return, self._replicas)]
        for replica in replicas[len(well) :]:
            self._end_requests_of(replica)
        with ThreadPoolExecutor(len(self._replicas)) as threads:
            errors = list(threads.map(partial(self._update, info, version), replicas))
        for number, replica in enumerate(replicas if info and len(replicas) > 1 else ()):
            if isinstance(errors[number], WeightsError):  # alone, in case two addresses lead to one server
                errors[number] = self._update(info, version, replica)
        if well and all(errors) and all(isinstance(error, WeightsError) for error in errors[: len(well)]):
            for replica in replicas[len(well) :]:
                replica.tried_at = time.monotonic()
            raise WeightsError(str(errors[0])) from errors[0]
        for replica, error in zip(replicas, errors, strict=True):
            if error and replica in well:
                replica.leave_out(error)
                replica.lost_at = time.monotonic()  # it could not have been taken back during the update
            elif error:
                replica.leave_out(error)
                replica.tried_at = time.monotonic()
            elif replica not in well:
                log.warning("the server %s is well again and is taken back", replica.server.url)
                replica.lost, replica.tried_at = None, -math.inf
            if self._recompute and not error:
                replica.put_back += sum(sent.replica is replica for sent in self._sent.values())
        self.version, self._updated = version, True

    def _update(self, info: dict[str, object], version: int, replica: Replica) -> ModelError | WeightsError | None:
        """Return what went wrong: a `WeightsError` if the server continues with the weights that it had."""
        try:
            if replica.lost:
                self._start(replica)
            with self._paused(replica.server):
                if replica.pull:
                    replica.pull(version)
                else:
                    self._call(replica.server.update, info, version)
        except (ModelError, WeightsError) as error:
            return error if replica.pull or isinstance(error, Unreachable) else WeightsError(str(error))
        return None

    def _announcement(self, path: Path, version: int) -> dict[str, object]:
        if not self._lora_rank:
            check_weights_file(self._shapes, path)
        elif self._sent and not self._updated:
            raise WeightsError("vLLM cannot give a first adapter to requests that are running")
        else:
            read_header(path)
        return {
            **({"adapter_folder": str(self._adapter_folder)} if self._lora_rank else {}),
            "version": version,
            "path": str(path.resolve()),
            "size": path.stat().st_size,
            "checksum": checksum(path) if self._stream.weights_address else "",
            "address": self._stream.weights_address,
            "keys": self._stream.keys,
            "allow_plaintext": self._stream.allow_plaintext,
            "cache": self._weights_cache,
        }

    def score(self, tokens: Int32) -> Float32:
        """Return the servers' log-probs of the tokens. There is no row for a server that is left out."""
        rows, prompt = [np.empty((0, len(tokens) - 1), np.float32)], self._prompts.of(tokens)
        for replica in self._healthy:
            try:
                rows.append(self._call(replica.server.score, prompt))
            except ModelError as error:
                replica.leave_out(error)
                replica.tried_at = time.monotonic()
        return np.concatenate(rows)

    def close(self) -> None:
        for requests in (self._waiting, self._sent, self._by_id, self._ended):
            requests.clear()
        if self._thread.is_alive():
            trio.from_thread.run_sync(self._scope.cancel, trio_token=self._token)
        self._thread.join()

    # --- in the engine's thread ---

    @contextmanager
    def _paused(self, server: VllmServer) -> Iterator[None]:
        try:
            self._call(partial(server.pause, clear_cache=self._recompute, step_s=self._stream.progress_s / 2))
            yield
        finally:
            self._call(server.resume)

    def _start(self, replica: Replica) -> None:
        server = replica.server
        start = partial(server.start, by_file=not self._pull_as)
        self._call(partial(start, lora_rank=self._lora_rank, logprobs=self._logprobs), self.version, self._longest)
        if self._images:
            self._call(server.start_images, self._probe, tile_size(self._images))
        replica.load, replica.put_back = self._call(server.load), 0
        if self._pull_as:
            name = f"{self._pull_as}-{self._replicas.index(replica)}"
            workers, call = self._call(server.workers), partial(self._call, server.call)
            replica.pull = NcclWeights(self._stream, name, workers=workers, shapes=self._shapes, call=call).pull

    @property
    def _healthy(self) -> list[Replica]:
        return [replica for replica in self._replicas if not replica.lost]

    def _send(self, request: Request, replicas: Sequence[Replica]) -> None:
        try:
            ready = self._prompts.of(request.prompt_tokens)
        except (DataError, ModelError) as error:
            self._ended.append(without_tokens(request, "error", f"request {request.id}: {error}"))
            return
        counts = Counter(id(sent.replica) for sent in self._sent.values())
        emptiest = min(replicas, key=lambda replica: counts[id(replica)])
        prompt = request.prompt_tokens.tobytes()
        home = self._home.get(prompt, emptiest)
        replica = home if home in replicas and counts[id(home)] == counts[id(emptiest)] else emptiest
        self._home = {**self._home, prompt: replica} if len(self._home) < 4 * self._slots else {prompt: replica}
        self._started += 1
        sent = Sent(request, f"{request.id}-{self._started}", replica, ready)
        self._sent[sent.key] = self._by_id[request.id] = sent
        self._spawn(self._generate, sent, self._salt, self._seeds.getrandbits(63))

    def _give_up(self) -> None:
        """End the requests of servers that have been left out for long. Raise `ModelError` if all have been."""
        now = time.monotonic()
        for replica in self._replicas:
            if replica.lost and now - replica.lost_at > GIVE_UP_S:
                self._end_requests_of(replica)
        last = max(self._replicas, key=lambda replica: replica.lost_at)
        patience = self._stream.progress_s / 2
        if not (self._healthy or self.wants_weights) and now - last.lost_at > patience:
            raise ModelError(f"{last.lost}; there has been no server for {patience:g} s") from last.lost

    def _end_requests_of(self, replica: Replica) -> None:
        for sent in [sent for sent in self._sent.values() if sent.replica is replica]:
            self._token.run_sync_soon(sent.connection.cancel)  # a server ends a request whose connection is closed
            self._end_failed(sent, str(replica.lost))

    def _take(self, timeout_s: float) -> None:
        """Process one queued message. If it is an unexpected error, raise it."""
        try:
            news = self._news.get(timeout=timeout_s) if timeout_s else self._news.get_nowait()
        except queue.Empty:
            return
        if isinstance(news, Exception):
            raise news
        sent = self._sent.get(news.key)
        if sent is None:
            return
        if isinstance(news, RequestFailed):
            self._end_failed(sent, f"request {sent.request.id}: {news.error}")
            return
        sent.tokens += news.chunk.tokens
        sent.logprobs += news.chunk.logprobs
        sent.kept += news.chunk.kept
        self.generated_tokens += len(news.chunk.tokens)
        if news.chunk.finish:
            self._end(sent, news.chunk.finish, news.chunk.spans)

    def _end_failed(self, sent: Sent, error: str) -> None:
        """End a request whose connection broke. Nobody knows for sure which version the last tokens are of."""
        self._end(sent, "error", ((self.version, 0, len(sent.tokens)),), error)

    def _end(self, sent: Sent, finish: str, spans: tuple[Span, ...], error: str = "") -> None:
        del self._sent[sent.key], self._by_id[sent.request.id]
        if finish not in ("stop", "length", "abort"):
            finish, error = "error", error or f"request {sent.request.id}: the server ended it as {finish}"
        spans = spans if sent.tokens else ()
        self._ended.append(completion_of(sent.request, sent.tokens, sent.logprobs, spans, finish, error, sent.kept))

    def _call(self, function: Callable[..., Awaitable[T]], *arguments: object) -> T:
        """Run the function in the trio loop and wait for its result. Raise `ModelError` if the loop has ended."""
        try:
            return trio.from_thread.run(function, *arguments, trio_token=self._token)
        except trio.RunFinishedError:
            raise ModelError("the connections to the servers are closed") from None

    def _spawn(self, function: Callable[..., Awaitable[object]], *arguments: object) -> None:
        self._token.run_sync_soon(self._nursery.start_soon, self._watched, function, *arguments)

    def _open(self, servers: Sequence[str]) -> None:
        ready = threading.Event()
        self._thread = threading.Thread(target=trio.run, args=(self._serve, servers, ready), name="vllm-servers")
        self._thread.start()
        ready.wait()

    # --- in the loop ---

    async def _serve(self, servers: Sequence[str], ready: threading.Event) -> None:
        self._token = trio.lowlevel.current_trio_token()
        async with http_client() as client, trio.open_nursery() as self._nursery:
            self._scope = self._nursery.cancel_scope
            self._replicas = [Replica(VllmServer(url, client)) for url in servers]
            ready.set()
            await trio.sleep_forever()

    async def _watched(self, function: Callable[..., Awaitable[object]], *arguments: object) -> None:
        """Run the function and queue its errors, so that `step` raises them. Without this, the engine could wait for
        messages from a task that has failed."""
        try:
            await function(*arguments)
        except Exception as error:
            self._news.put(error)

    async def _generate(self, sent: Sent, salt: str, seed: int) -> None:
        server, logprobs = sent.replica.server, wanted_logprobs(sent.request, self._vocabulary)
        try:
            with sent.connection:
                chunks = server.generate(
                    sent.key, sent.request, self._end_tokens, salt, seed, prompt=sent.prompt, logprobs=logprobs
                )
                async for chunk in chunks:
                    self._news.put(ChunkReceived(sent.key, chunk))
                    if chunk.finish:
                        return
                raise Unreachable(f"the server {server.url} broke off a generation")
        except ModelError as error:
            if isinstance(error, Unreachable):
                sent.replica.leave_out(error)
            self._news.put(RequestFailed(sent.key, error))

    async def _abort(self, sent: Sent) -> None:
        server = sent.replica.server
        with trio.move_on_after(ABORT_S):
            while sent.key in self._sent:
                with suppress(ModelError):  # `_poll_load` finds out whether the server is lost
                    await server.abort([sent.key])
                await trio.sleep(ABORT_AGAIN_S)
            return
        sent.connection.cancel()
        error = ModelError(f"the server {server.url} has not ended it {ABORT_S:g} s after its abort")
        self._news.put(RequestFailed(sent.key, error))

    async def _poll_load(self, replica: Replica) -> None:
        """Ask a server for its load again and again."""
        while True:
            try:
                load = await replica.server.load()
            except ModelError as error:
                replica.leave_out(error)
                replica.silent = True
                replica.server.hang_up()
            else:
                more = max(0, load.preemptions - replica.load.preemptions)  # a new server counts from 0
                ours = min(more, replica.put_back)
                replica.put_back -= ours
                self._preemptions += more - ours
                replica.load, replica.silent = load, False
                self.activity = sum(one.server.activity for one in self._replicas)
            await trio.sleep(LOOK_S)


def _may_return(replica: Replica) -> bool:
    return bool(replica.lost) and not replica.silent and time.monotonic() - replica.tried_at > RETRY_S
