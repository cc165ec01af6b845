"""The times of an engine with continuous batching: prefill, a key-value cache, and preemption when that is full."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np

from gvm_stream.producers.engines.base import EngineLoad


class Hardware(msgspec.Struct, frozen=True):
    """The seconds of `EngineRates` and `LearnerRates`, and of a weight update."""

    step: float
    generated_token: float
    cached_token: float
    prefilled_token: float
    attention: float
    host_step: float
    host_token: float
    trained_token: float
    trained_attention: float
    cache: float
    """Tokens that an engine's cache holds."""
    publish_s: float
    load_s: float
    prompt: int = 150
    """Tokens of a prompt."""
    blocking_s: float = 0.0
    """Time for which training stands still before `publish_s` begins."""

    def prefill_seconds(self, tokens: Any) -> Any:  # noqa: ANN401 (a number or an array)
        return tokens * (self.prefilled_token + tokens * self.attention)

    def training_seconds(self, responses: list[int]) -> float:
        """Return the time of one GPU for responses of these lengths."""
        tokens = self.prompt + np.array(responses, float)
        return float(tokens @ (self.trained_token + tokens * self.trained_attention))

    def sampling_seconds(self, responses: list[int], slots: int) -> float:
        """Return the time of one engine whose cache or slots are always full, and that computes nothing twice."""
        tokens = np.array(responses, float)
        read = float(tokens @ (self.prompt + tokens / 2))
        steps = max(read / self.cache, tokens.sum() / slots)
        decoding = steps * self.step + read * self.cached_token + tokens.sum() * self.generated_token
        on_host = steps * self.host_step + tokens.sum() * self.host_token
        return float(max(decoding, on_host) + len(tokens) * self.prefill_seconds(self.prompt))


@dataclass(slots=True, eq=False)
class Response:
    request: Any
    length: int
    success: bool
    tokens: int = 0
    version: int = -1
    """Policy version of its first token."""


class TimedEngine:
    """Like vLLM, it admits in order of arrival, preempts the newest response, and computes that one's cache again."""

    def __init__(self, hardware: Hardware, slots: int, kv_policy: str) -> None:
        self._hardware, self._slots, self._recomputes = hardware, slots, kv_policy == "recompute"
        self.waiting: deque[Response] = deque()
        self.running: list[Response] = []
        self.version = self.generated = self._cached = self._preemptions = 0
        self.busy_s = self._owed_s = 0.0

    def load(self) -> EngineLoad:
        counts = {"running": len(self.running), "waiting": len(self.waiting), "preemptions": self._preemptions}
        return EngineLoad(cache_used=self._cached / self._hardware.cache, **counts)

    def update(self, version: int) -> float:
        """Take new weights. Return the seconds for which the caller must not call `run`."""
        self.version, hardware = version, self._hardware
        if self._recomputes:
            self._owed_s += sum(hardware.prefill_seconds(hardware.prompt + one.tokens) for one in self.running)
        return hardware.load_s

    def remove(self, response: Response) -> None:
        if response in self.waiting:
            self.waiting.remove(response)
        else:
            self.running.remove(response)
            self._cached -= self._hardware.prompt + response.tokens

    def run(self, seconds: float) -> list[Response]:
        """Work for so long, and return the responses that have ended."""
        hardware, ended = self._hardware, []
        self._owed_s -= seconds
        while self._owed_s < 0 and (rows := self._schedule()):
            step_s = hardware.step + rows * hardware.generated_token + self._cached * hardware.cached_token
            step_s = max(step_s, hardware.host_step + rows * hardware.host_token)
            shortest = min([one.length - one.tokens for one in self.running])
            steps = max(1, min(shortest, math.ceil(-self._owed_s / step_s), int(hardware.cache - self._cached) // rows))
            self._owed_s += steps * (step_s + rows * (steps - 1) / 2 * hardware.cached_token)
            self._cached += steps * rows
            self.generated += steps * rows
            for one in self.running:
                one.tokens += steps
            for one in [one for one in self.running if one.tokens == one.length] if steps == shortest else ():
                self.remove(one)
                ended.append(one)
        self.busy_s += seconds + min(self._owed_s, 0)
        self._owed_s = max(self._owed_s, 0)
        return ended

    def _schedule(self) -> int:
        """Preempt and admit responses. Return the number that run."""
        hardware, running, waiting = self._hardware, self.running, self.waiting
        while self._cached + len(running) > hardware.cache:
            self.remove(newest := running[-1])
            waiting.appendleft(newest)
            self._preemptions += 1
        while waiting and len(running) < self._slots:
            tokens = hardware.prompt + waiting[0].tokens
            if self._cached + tokens + len(running) >= hardware.cache:
                break
            running.append(first := waiting.popleft())
            first.version = first.version if first.tokens else self.version
            self._cached += tokens
            self._owed_s += hardware.prefill_seconds(tokens)
        return len(running)
