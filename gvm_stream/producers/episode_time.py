"""Measures how long episodes wait for their agent, tools or environment, and how long the engine idles for that."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import trio

from gvm_stream.stream.protocol.messages import EpisodeTime


class EpisodeTimer:
    def __init__(self) -> None:
        self._playing: dict[object, float] = {}
        """The start of each episode in flight, plus the time of its turns."""
        self._generating = self._ended = 0
        self._waited = self._idle = self._read_at = 0.0

    @contextmanager
    def episode(self, episode: object) -> Iterator[None]:
        self._playing[episode] = self._advance()
        try:
            yield
        finally:
            self._waited += self._advance() - self._playing.pop(episode)
            self._ended += 1

    @contextmanager
    def turn(self, episode: object) -> Iterator[None]:
        began = self._advance()
        self._generating += 1
        try:
            yield
        finally:
            self._playing[episode] += self._advance() - began
            self._generating -= 1

    def totals(self) -> EpisodeTime:
        self._advance()
        return EpisodeTime(episodes=self._ended, wait_seconds=self._waited, idle_seconds=self._idle)

    def _advance(self) -> float:
        """Count the idle time up to now, and return the time."""
        before, self._read_at = self._read_at, trio.current_time()
        if self._playing and not self._generating:
            self._idle += self._read_at - before
        return self._read_at
