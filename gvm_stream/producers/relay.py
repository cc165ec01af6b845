"""Base class of the adapters between session and engine, for rollouts that take several requests."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from pathlib import Path

import trio

from gvm_stream.producers.engine_thread import Completed, EngineThread, Event
from gvm_stream.producers.engines.base import Completion, EngineLoad, Request
from gvm_stream.stream.protocol.messages import Canary, EngineTime


class Relay(ABC):
    """Adapter with the methods that the session calls on `EngineThread`. Its events are in `events`."""

    def __init__(self, engine: EngineThread, nursery: trio.Nursery) -> None:
        self._engine, self._nursery = engine, nursery
        self._generating: dict[int, trio.MemorySendChannel[Completion]] = {}
        """Request id -> where its completion goes, for all requests in the engine."""
        self._out, self.events = trio.open_memory_channel[Event](math.inf)

    @property
    def generated_tokens(self) -> int:
        return self._engine.generated_tokens

    @property
    def load(self) -> EngineLoad:
        return self._engine.load

    @property
    def time(self) -> EngineTime:
        return self._engine.time

    @property
    def activity(self) -> int:
        return self._engine.activity

    @property
    def testing(self) -> bool:
        return self._engine.testing

    def advancing(self) -> set[int]:
        """Return the ids of the rollouts with a request that has advanced since the last call."""
        advanced = self._engine.advancing()
        return {rollout_id for rollout_id in self.progress if not advanced.isdisjoint(self._request_ids(rollout_id))}

    @property
    @abstractmethod
    def progress(self) -> dict[int, int]: ...

    @property
    def outside(self) -> int:
        """Number of rollouts beyond the requests in the engine, because they wait for something else."""
        return max(0, len(self.progress) - len(self._generating))

    @abstractmethod
    def submit(self, requests: list[Request]) -> None: ...

    @abstractmethod
    def abort(self, ids: list[int]) -> None: ...

    def load_weights(self, path: Path, version: int, canary: Canary | None) -> None:
        self._engine.load_weights(path, version, canary)

    async def pass_on(self, events: trio.MemoryReceiveChannel[Event]) -> None:
        """Give what the engine has generated to its rollouts, and pass on all other events."""
        async for event in events:
            if isinstance(event, Completed):
                for completion in event.completions:
                    self._generating.pop(completion.id).send_nowait(completion)
            else:
                self._out.send_nowait(event)

    def _request_ids(self, rollout_id: int) -> list[int]:
        """Return the ids of the requests that a rollout may wait for."""
        return [rollout_id]

    def _tokens(self, id: int) -> int:
        """Return the number of tokens so far of a request, or 0 if it is not in the engine."""
        return self._engine.progress.get(id, 0) if id in self._generating else 0

    def _generate(self, requests: list[Request]) -> list[trio.MemoryReceiveChannel[Completion]]:
        """Submit requests to the engine. Return for each where its completion will be."""
        ends = []
        for request in requests:
            self._generating[request.id], end = trio.open_memory_channel[Completion](1)
            ends.append(end)
        self._engine.submit(requests)
        return ends
