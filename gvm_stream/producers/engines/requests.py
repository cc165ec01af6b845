"""Bookkeeping of requests and their completions, shared by the engines."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence, Sized
from dataclasses import dataclass

import numpy as np

from gvm_stream.models.vision.processor import PromptImages
from gvm_stream.producers.engines.base import Completion, Float32, Int32, Request
from gvm_stream.sample import KeptTokens
from gvm_stream.stream.protocol.payload import Span

READ_S = 1.0
"""Time in seconds after which a step reads the images of no further request."""


class QueuedEngine:
    """Base class of the engines of this package, with the requests that have not begun or are not returned yet.

    At most `slots` requests run at once, each of at most `max_length` tokens including the prompt. They are sampled
    as they ask, without the checkpoint's generation config. `kv_policy` says what a weight
    update does to them: their keys and values are computed again (`recompute`) or stay as they are (`keep`).
    """

    version: int
    generated_tokens = prefilled_tokens = activity = 0
    _images: PromptImages | None = None
    _vllm_temperatures: tuple[float, float] | None = None

    def __init__(self, slots: int, max_length: int, vocabulary: int, kv_policy: str, version: int) -> None:
        self._slots, self._max_length, self._vocabulary = slots, max_length, vocabulary
        self._recompute, self.version = kv_policy == "recompute", version
        self._waiting: dict[int, Request] = {}
        """Requests without a slot. They are held back here, so that none is tied to a policy version yet."""
        self._ended: list[Completion] = []

    def submit(self, request: Request) -> None:
        problem = why_impossible(request, self._max_length, self._vocabulary, images=bool(self._images))
        if not problem and request.temperature and self._vllm_temperatures:
            low, high = self._vllm_temperatures
            if not low <= request.temperature <= high:
                problem = f"temperature = {request.temperature:g}; vLLM samples at {low:g} .. {high:g}"
        if problem:
            self._ended.append(without_tokens(request, "error", f"request {request.id}: {problem}"))
        else:
            self._waiting[request.id] = request

    def _admitted(self, running: Sized) -> Iterator[Request]:
        """Take the requests that begin in this step from the queue, while the caller adds them to `running`."""
        deadline = time.monotonic() + (READ_S if self._images else math.inf)
        while self._waiting and len(running) < self._slots and time.monotonic() < deadline:
            yield self._waiting.pop(next(iter(self._waiting)))

    def _abort_waiting(self, ids: list[int]) -> None:
        self._ended += [without_tokens(self._waiting.pop(id), "abort") for id in ids if id in self._waiting]


@dataclass
class Running:
    request: Request
    versions: list[tuple[int, int]]
    """Tuples (policy version, index of the first response token sampled with it)."""
    kept: Sequence[Int32] = ()

    @property
    def prompt_length(self) -> int:
        return len(self.request.prompt_tokens)

    def complete(self, tokens: Int32, logprobs: Float32, finish: str, error: str) -> Completion:
        """Return the completion of the request. `tokens` and `logprobs` cover prompt and response."""
        response = tokens[self.prompt_length :]
        ends = [start for _, start in self.versions[1:]] + [len(response)]
        spans = ((version, start, end) for (version, start), end in zip(self.versions, ends, strict=True))
        return Completion(
            id=self.request.id,
            tokens=response,
            logprobs=logprobs[self.prompt_length :],
            spans=tuple(span for span in spans if span[1] < span[2]),
            finish=finish,
            error=error,
            kept=KeptTokens.of(self.kept[: len(response)]) if self.request.wants_kept else None,
        )


def without_tokens(request: Request, finish: str, error: str = "") -> Completion:
    """Return the completion of a request that never ran."""
    return completion_of(request, [], [], (), finish, error)


def completion_of(
    request: Request,
    tokens: list[int],
    logprobs: list[float],
    spans: tuple[Span, ...],
    finish: str,
    error: str,
    kept: Sequence[Int32] = (),
) -> Completion:
    ids, values = np.array(tokens, np.int32), np.array(logprobs, np.float32)
    return Completion(
        id=request.id,
        tokens=ids,
        logprobs=values,
        spans=spans,
        finish=finish,
        error=error,
        kept=KeptTokens.of(kept) if request.wants_kept else None,
    )


def why_impossible(request: Request, max_length: int, vocabulary: int, *, images: bool = False) -> str:
    """Return why no engine with rows of `max_length` tokens can run this request, or an empty string if one can."""
    prompt = len(request.prompt_tokens)
    if prompt < 1 or request.max_tokens < 1:
        return f"{prompt} prompt tokens and max_tokens = {request.max_tokens}; at least 1 of each was expected"
    if prompt + request.max_tokens > max_length:
        return (
            f"{prompt} prompt tokens and max_tokens = {request.max_tokens} make {prompt + request.max_tokens}, "
            f"more than the engine's max_length = {max_length}"
        )
    if not request.temperature >= 0:
        return f"temperature = {request.temperature:g}; a number of at least 0 was expected"
    low, high = 0 if images else int(request.prompt_tokens.min()), int(request.prompt_tokens.max())
    if low < 0 or high >= vocabulary:
        return f"prompt token {low if low < 0 else high} is not in the model's vocabulary of {vocabulary}"
    return ""
