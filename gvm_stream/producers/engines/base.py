"""The interface between a producer and the inference engine that generates its tokens.

An engine is a synchronous object that belongs to one thread. Everything happens inside or between calls of `step`. A
weight update therefore falls between two tokens, and the version of every token is known exactly.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from inspect import isfunction, signature
from pathlib import Path
from typing import Any, Protocol, cast

import msgspec
import numpy as np

from gvm_stream.common.user_code import import_class
from gvm_stream.errors import ConfigError
from gvm_stream.sample import Float32 as Float32
from gvm_stream.sample import Int32 as Int32
from gvm_stream.sample import KeptTokens, SampleKind
from gvm_stream.stream.protocol.payload import sampled_spans
from gvm_stream.tasks.environments.messages import AgentResult
from gvm_stream.verify.reward.columns import ROW
from gvm_stream.verify.verdict import Verdict, VerifyItem


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """One response to generate."""

    id: int
    prompt_tokens: Int32
    """Token ids of the prompt, int32 [P]."""
    max_tokens: int
    temperature: float
    """Sampling temperature; 0 is greedy."""
    judged: VerifyItem = VerifyItem(answer="", response="")
    """Input of the verifier besides the response; in an environment, `columns` has the task. Engines ignore it."""
    stop_token_ids: tuple[int, ...] = ()
    """Tokens that end this response, beside the end tokens of the engine."""
    kind: SampleKind = SampleKind.TRAINING
    attempt: int = 0
    submitted_at: float = 0.0
    """Time of submission. Engines ignore it, like `kind` and `attempt`."""
    top_p: float = 1.0
    """Probability mass of nucleus sampling. Without `top_k`, only evaluations set it, whose log-probs are not used."""
    keep_prompt: bool = False
    """True if further requests with this prompt may follow after it has ended, so that it should stay cached."""
    top_k: int = 0
    """Number of likeliest tokens to sample from; 0 for all."""
    min_p: float = 0.0
    """Least probability of a token, as a share of the highest. It is set only together with `top_k`."""
    stop: tuple[str, ...] = ()
    """Strings that end this response. Engines ignore them, since `StoppingEngine` sees to them."""

    @property
    def wants_kept(self) -> bool:
        """Whether the completion must have the kept tokens."""
        return self.top_k > 0 and self.temperature > 0 and self.kind is SampleKind.TRAINING


class Completion(msgspec.Struct, frozen=True, kw_only=True):
    """The end of a request. Every submitted request has exactly one."""

    id: int
    tokens: Int32
    """Token ids of the response, int32 [T], with the end token if there was one. An abort may leave none."""
    logprobs: Float32
    """Log-probs of the tokens under softmax(logits / temperature), float32 [T]; meaningless for greedy responses."""
    spans: tuple[tuple[int, int, int], ...]
    """Tuples (policy version, start, end) that cover [0, T) in order."""
    finish: str
    """Finish reason: `stop` (an end token or a stop string), `length` (at `max_tokens`), `abort` or `error`."""
    error: str = ""
    """Error message, if `finish` is `error`."""
    verdict: Verdict | None = None
    """Verdict of the environment; None if the response has yet to be judged."""
    extra_cost: float = 0.0
    """Cost of its environment, in tokens."""
    answers: tuple[float | None, ...] = ()
    """Rewards of its extra requests; None for those without a verdict."""
    extra_tokens: int = 0
    """Number of tokens generated for extra requests, or after a stop string."""
    messages: str = ""
    """The messages of a response with tools or an agent, as a JSON list."""
    kept: KeptTokens | None = None
    """The tokens over which `logprobs` are normalised, if the request `wants_kept`."""
    result: AgentResult | None = None
    """Return value of the agent."""
    used: int = 0
    """Number of tokens of an agent's episode that count against `max_tokens`."""
    stand_in: bool = False
    """True if the episode has ended without a result, so that it is a failure with the lowest reward."""

    def item(self, judged: VerifyItem, decode: Callable[[Sequence[int]], str]) -> VerifyItem:
        """Return what the verifier gets for this response to a request with `judged`."""
        replace = msgspec.structs.replace
        item = replace(judged, messages=self.messages, truncated=self.finish == "length")
        if not (result := self.result):
            ids = self.tokens.tolist() if judged.columns else ()
            return replace(item, response=decode(self.last_turn.tolist()), tokens=len(self.tokens), token_ids=ids)
        columns = json.loads(judged.columns) | json.loads(result.columns or "{}")
        return replace(
            item,
            response=result.response,
            agent_verdict=result.verdict,
            columns=json.dumps({name: value for name, value in columns.items() if name != ROW}),
            tokens=self.used,
            token_ids=self.tokens[self.spans[0][2] :].tolist(),  # the first span is the agent's prompt
        )

    @property
    def last_turn(self) -> Int32:
        """Token ids after the last result of a tool; all of them if there is none."""
        added = {*self.spans}.difference(sampled_spans(self.spans))
        return self.tokens[max((stop for _, _, stop in added), default=0) :]

    @property
    def sampled(self) -> Float32:
        """Log-probs of the tokens that the engine has sampled, without those of an environment."""
        spans = sampled_spans(self.spans)
        if len(spans) == len(self.spans):
            return self.logprobs
        return np.concatenate([self.logprobs[:0], *(self.logprobs[start:stop] for _, start, stop in spans)])


class EngineLoad(msgspec.Struct, frozen=True, kw_only=True):
    """Current load of an engine."""

    running: int
    """Number of requests in generation."""
    waiting: int
    """Number of requests in the engine's queue, including those that it has preempted for lack of memory."""
    cache_used: float
    """Share of the key-value cache in use, from 0 to 1."""
    preemptions: int
    """Number of preemptions for lack of key-value memory since the engine was created."""


class Engine(Protocol):
    """Interface of an inference engine, as a producer uses it. An engine may also count the prompt tokens that it has
    computed in `prefilled_tokens`, so that their cost can be told from that of generated tokens. One that decodes
    rollouts together while they agree counts the response tokens that it has computed in `decoded_tokens`.

    A slow engine may show that it works without new tokens: by `activity`, a number that grows while it computes and
    that another thread reads, or by `advancing()`, which returns the ids of the requests that have advanced since its
    last call. `prefilling` is true while it has computed tokens that `prefilled_tokens` does not count yet.

    With `tokens_from(starts)`, an engine generates nothing in vain after a stop string. It gets positions in responses
    by request id, and returns a list of the tokens from there on for each of these requests that is running."""

    @property
    def version(self) -> int:
        """Policy version with which the next token will be sampled."""

    @property
    def generated_tokens(self) -> int:
        """Number of tokens sampled since the engine was created, including those of aborted requests."""

    def submit(self, request: Request) -> None:
        """Queue a request. A request that can never run (for example because it is too long for the engine) ends as
        `error` in the next `step`."""

    def abort(self, ids: list[int]) -> None:
        """End these requests with the tokens that they have. Their completions are returned by the next `step`. Unknown
        ids are ignored, because these requests have ended already."""

    def step(self) -> list[Completion]:
        """Do a bounded part of the prefill, generate at least one token for every request that is prefilled, and return
        the requests that have ended. This is cheap when the engine is idle."""

    def has_work(self) -> bool:
        """Return True while there is a submitted request that `step` has not returned."""

    def progress(self) -> dict[int, int]:
        """Return the number of tokens so far for the id of every request that has not ended."""

    def load(self) -> EngineLoad:
        """Return how full the engine is. This is cheap."""

    def load_weights(self, path: Path, version: int) -> None:
        """Replace the weights by those of a safetensors file with Hugging Face names. The update is all or nothing:
        after a `WeightsError` the old weights and version stay in force."""

    def score(self, tokens: Int32) -> Float32:
        """Return the log-probs of tokens 1 .. T - 1 of `tokens` (int32 [T]), each given the tokens before it, under
        softmax(logits) with the current weights. The result is float32 [C, T - 1] in nats, with a row for each of the C
        copies of the model that the engine samples with. Requests that end meanwhile are returned by the next
        `step`."""

    def close(self) -> None:
        """Forget all requests, end all processes of the engine and free its memory."""


def own_engine(path: str, *, images: bool = False) -> Callable[..., Engine]:
    """Return the user's engine class at `module:Class`. Raise ConfigError if it lacks something of `Engine`."""
    try:
        found: Any = import_class("producer.engine", path, object)
    except ValueError as error:
        raise ConfigError(str(error)) from error
    if missing := [
        name for name, part in vars(Engine).items() if isfunction(part) and name[0] != "_" and not hasattr(found, name)
    ]:
        raise ConfigError(f'producer.engine = "{path}" has no {", ".join(missing)}; expected the methods of Engine')
    if images and not any(
        one.name == "images" or one.kind is one.VAR_KEYWORD for one in signature(found).parameters.values()
    ):
        raise ConfigError(f'producer.engine = "{path}" takes no argument `images`, which data.images = true needs')
    return cast("Callable[..., Engine]", found)
