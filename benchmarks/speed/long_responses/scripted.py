"""A process of a real run whose lengths follow a script: `python -m ... SCRIPT ROLE ARGUMENTS`.

With scripted hardware, engine and learner take its times. Otherwise vLLM and the learner take their own, and note them.
"""

from __future__ import annotations

import json
import random
import runpy
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from msgspec.structs import replace

from benchmarks.speed.long_responses.engine import Hardware, Response, TimedEngine
from benchmarks.speed.long_responses.lengths import Lengths
from gvm_stream.dependencies.unmatched import hide_unmatched
from gvm_stream.producers.engines.base import Completion, Request
from gvm_stream.verify.verdict import VerdictScored

STEP_S = 0.02


class Script(msgspec.Struct):
    lengths: Lengths
    hardware: Hardware | None = None
    ranks: int = 1
    speed: float = 1.0
    """Seconds of the hardware that pass in a real one."""


class ScriptedEngine(TimedEngine):
    def __init__(self, path: str, *, script: str, slots: int, kv_policy: str, seed: int, **_: object) -> None:
        self._script = msgspec.json.decode(script, type=Script)
        super().__init__(self._script.hardware, slots, kv_policy)
        self._rng, self._aborted, self._clock = random.Random(seed), [], time.monotonic()

    @property
    def generated_tokens(self) -> int:
        return self.generated // self._script.lengths.unit

    def submit(self, request: Request) -> None:
        self._clock = self._clock if self.has_work() else time.monotonic()
        self.waiting.append(Response(request, *self._script.lengths.draw(int(request.judged.answer), self._rng)))

    def abort(self, ids: list[int]) -> None:
        for one in [one for one in (*self.running, *self.waiting) if one.request.id in ids]:
            self.remove(one)
            self._aborted.append(one)

    def step(self) -> list[Completion]:
        time.sleep(STEP_S)
        before, self._clock = self._clock, time.monotonic()
        ended, self._aborted = self._aborted + self.run((self._clock - before) * self._script.speed), []
        return [*map(self._completion, ended)]

    def has_work(self) -> bool:
        return bool(self.running or self.waiting or self._aborted)

    def progress(self) -> dict[int, int]:
        return {one.request.id: one.tokens // self._script.lengths.unit for one in (*self.running, *self.waiting)}

    def load_weights(self, path: Path, version: int) -> None:
        time.sleep(seconds := self.update(version) / self._script.speed)
        self._clock += seconds

    def score(self, tokens: np.ndarray) -> np.ndarray:
        return np.zeros((1, len(tokens) - 1), np.float32)

    def close(self) -> None:
        pass

    def _completion(self, response: Response) -> Completion:
        count = response.tokens // self._script.lengths.unit
        return Completion(
            id=response.request.id,
            tokens=np.full(count, 10 + response.success, np.int32),
            logprobs=np.full(count, -0.5, np.float32),
            spans=((response.version, 0, count),) * bool(count),
            finish="stop" if response.tokens == response.length else "abort",
            verdict=_verdict(response.success),
        )


def _verdict(success: bool) -> VerdictScored:
    return VerdictScored(float(success), success=success)


def _wrap(owner: object, name: str, wrapper: Callable[..., object]) -> None:
    original = getattr(owner, name)
    setattr(owner, name, lambda *arguments, **keywords: wrapper(lambda: original(*arguments, **keywords), *arguments))


def _note(kind: str, began: float, **figures: float) -> None:
    now = time.monotonic()
    sys.stdout.write(json.dumps({"kind": kind, "at": now, "seconds": now - began, **figures}) + "\n")
    sys.stdout.flush()


def _time_learner(script: Script) -> None:
    from gvm_stream.learner.publishing.publisher import Publisher
    from gvm_stream.learner.trainer import Trainer

    def train(call: Callable[[], Any], trainer: Trainer, step: int, groups: list, *_: object) -> object:
        began, result = time.monotonic(), call()
        lengths = {
            one.rollout_id: len(one.tokens) // 4 * script.lengths.unit for group in groups for one in group.rollouts
        }
        trained = [lengths[one] for one in result.fates["trained"]]
        if script.hardware:
            seconds = script.hardware.training_seconds(trained) / script.ranks / script.speed
            time.sleep(max(0.0, began + seconds - time.monotonic()))
        _note("batch", began, tokens=sum(lengths.values()), trained=sum(trained), rows=len(trained))
        return result

    def copy(call: Callable[[], None], *_: object) -> None:
        time.sleep(script.hardware.blocking_s / script.speed if script.hardware else 0)
        call()

    def write(call: Callable[[], object], *_: object) -> object:
        began = time.monotonic()
        time.sleep(script.hardware.publish_s / script.speed if script.hardware else 0)
        info = call()
        _note("publish", began)
        return info

    _wrap(Trainer, "train", train)
    _wrap(Publisher, "_copy", copy)
    _wrap(Publisher, "_write", write)


def _time_vllm(script: Script, model: str) -> None:
    from gvm_stream.producers.engines.vllm import environment

    environment.prepare(model)
    from gvm_stream.producers.engines.vllm import engine

    rng, successes = random.Random(0), {}

    class WithLengths(engine.VllmEngine):
        def __init__(self, *arguments: object, **keywords: object) -> None:
            super().__init__(*arguments, **keywords | {"end_tokens": ()})

        def submit(self, request: Request) -> None:
            length, successes[request.id] = script.lengths.draw(int(request.judged.answer), rng)
            super().submit(replace(request, max_tokens=length))

        def step(self) -> list[Completion]:
            began, before, ended = time.monotonic(), self.generated_tokens, super().step()
            _note("step", began, rows=self.generated_tokens - before, cached=sum(self.progress().values()))
            return [replace(one, finish="stop", verdict=_verdict(successes.pop(one.id))) for one in ended]

        def load_weights(self, path: Path, version: int) -> None:
            self._loading_since = time.monotonic()
            super().load_weights(path, version)

        def score(self, tokens: np.ndarray) -> np.ndarray:
            scores = super().score(tokens)
            _note("load", self._loading_since)
            return scores

    engine.VllmEngine = WithLengths


if __name__ == "__main__":
    hide_unmatched()
    given = msgspec.json.decode(sys.argv.pop(1), type=Script)
    if sys.argv[1] == "learner":
        _time_learner(given)
    elif sys.argv[1] == "producer" and not given.hardware:
        _time_vllm(given, "model")
    runpy.run_module("gvm_stream", run_name="__main__")
