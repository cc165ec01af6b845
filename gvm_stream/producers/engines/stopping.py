"""Adds `Request.stop` to any engine.

A request is aborted once it has written a stop string, and cut after the token that completes the string. What remains
has the distribution of a response that had stopped there. Tokens beyond it count as extra tokens.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, cast

from msgspec.structs import replace

from gvm_stream.config import Config
from gvm_stream.producers.engines.base import Completion, Engine, Request
from gvm_stream.producers.stop_strings import StopStrings, first_tokens, until_stop


def with_stop_strings(
    config: Config, make: Callable[[], Engine], decode: Callable[[Sequence[int]], str]
) -> tuple[Callable[[], Engine], Callable[[Sequence[int]], str]]:
    """Return an engine's factory and the decoder of its responses as `sampling.stop` needs them."""
    if not (stops := config.sampling.stops):
        return make, decode
    return (
        lambda: cast("Engine", StoppingEngine(StopStrings.of(config), make())),
        lambda tokens: until_stop(decode(tokens), stops, include=config.sampling.include_stop),
    )


class StoppingEngine:
    """Wraps an engine. If that has no `tokens_from`, its responses are cut only when they have ended."""

    def __init__(self, strings: StopStrings, engine: Engine) -> None:
        self._strings, self._engine = strings, engine
        self._stops: dict[int, tuple[str, ...]] = {}
        """Request id -> its stop strings, until it ends."""
        self._seen: dict[int, list[int]] = {}
        """Request id -> its tokens so far, until it ends or has a stop string."""

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401
        return getattr(self._engine, name)

    def submit(self, request: Request) -> None:
        if request.stop:
            self._stops[request.id], self._seen[request.id] = request.stop, []
        self._engine.submit(request)

    def step(self) -> list[Completion]:
        ended = [self._cut(completion) for completion in self._engine.step()]
        if self._seen and (tokens_from := getattr(self._engine, "tokens_from", None)):
            stopped = []
            for id, new in tokens_from({id: len(tokens) for id, tokens in self._seen.items()}).items():
                self._seen[id] += new
                if self._strings.completed(self._seen[id], len(new), self._stops[id]):
                    stopped.append(id)
                    del self._seen[id]
            if stopped:
                self._engine.abort(stopped)
        return ended

    def _cut(self, completion: Completion) -> Completion:
        self._seen.pop(completion.id, None)
        stops = self._stops.pop(completion.id, ())
        if stops and completion.finish != "error" and (length := self._strings.end(completion.tokens.tolist(), stops)):
            return replace(first_tokens(completion, length), extra_tokens=completion.tokens.size - length)
        return completion
