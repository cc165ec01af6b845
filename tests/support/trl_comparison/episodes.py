"""Plays the episodes of a script through the real worker and endpoint, with its turns in the place of an engine."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import numpy as np
import trio

from gvm_stream.config import Config
from gvm_stream.producers.engine_thread import Completed, Event
from gvm_stream.producers.engines.base import Completion, Request
from gvm_stream.producers.tools import run_episodes


class GivenTurns:
    def __init__(self, turn_for: Callable[[Request], list[int]]) -> None:
        self._turn_for = turn_for
        self._send, self.events = trio.open_memory_channel[Event](math.inf)

    def submit(self, requests: Sequence[Request]) -> None:
        for request in requests:
            turn = self._turn_for(request)
            tokens = np.array(turn[: request.max_tokens], np.int32)
            done = Completion(
                id=request.id, tokens=tokens, logprobs=np.zeros(tokens.size, np.float32), spans=((0, 0, tokens.size),),
                finish="stop" if tokens.size == len(turn) else "length",
            )  # fmt: skip
            self._send.send_nowait(Completed([done]))

    def abort(self, ids: Sequence[int]) -> None:
        """Every turn has ended already."""


async def play(
    config: Config, requests: list[Request], turn_for: Callable[[Request], list[int]]
) -> dict[int, Completion]:
    engine, ended = GivenTurns(turn_for), {}
    async with run_episodes(config, engine, engine.events) as episodes:
        episodes.submit(requests)
        while len(ended) < len(requests):
            ended |= {one.id: one for one in (await episodes.events.receive()).completions}
    return ended
