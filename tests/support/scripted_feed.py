"""In place of the learner's feed: an allocator that hands out given batches, in the same process, and can kill."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext

from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.distributed.sharding import SharedFeed
from gvm_stream.stream.protocol.messages import (
    Batch,
    Checkpointed,
    Published,
    StepDone,
    Stop,
    ToAllocator,
    TrainGroup,
    Welcome,
)


class Killed(BaseException):
    """As SIGKILL: nothing handles it."""


class ScriptedFeed:
    """From batch `next_step` on to the end of `batches`; whoever asks for batch `dies_at` does not live on. If the end
    is not `final`, the run may go on."""

    def __init__(
        self,
        batches: Sequence[TrainGroup] = (),
        next_step: int = 0,
        settled: int = 0,
        dies_at: int | None = None,
        *,
        final: bool = True,
    ) -> None:
        self._batches, self._next_step, self._committed, self._dies_at = batches, next_step, settled, dies_at
        self._final = final
        self.stop: Stop | None = None
        self.interrupted = self.woken = False
        self.alarm: Callable[[], object] = lambda: False
        self.said: list[ToAllocator] = []
        self.on_working: Callable[[], None] = lambda: None

    def shared(self) -> SharedFeed:
        return SharedFeed(self, Ranks())  # type: ignore[arg-type]

    def join(self) -> Welcome:
        return Welcome(run="test", next_step=self._next_step, settled=self._committed, weights=None)

    def batch(self, step: int) -> Batch | None:
        if self.alarm():
            return None
        assert step == self._next_step, "batches are asked for in order, each once"
        self._next_step += 1
        if step == self._dies_at:
            raise Killed
        return None if self.interrupted else Batch(step=step, groups=(self._batches[step],))

    def ask_ahead(self, step: int) -> None:
        assert step == self._next_step

    def wake(self) -> None:
        self.woken = True

    def busy(self) -> AbstractContextManager[None]:
        return nullcontext()

    def wait_for_stop(self) -> None:
        if not self.alarm():
            self.stop = Stop(reason="all steps are done", final=self._final)

    def wait_for_acks(self, patience_s: float) -> None:
        pass

    def working(self) -> None:
        self.on_working()

    def send(self, message: ToAllocator) -> None:
        self.said.append(message)

    def post(self, message: ToAllocator) -> None:
        self.said.append(message)

    @property
    def published(self) -> list[Published]:
        return [message for message in self.said if isinstance(message, Published)]

    @property
    def done(self) -> list[StepDone]:
        return [message for message in self.said if isinstance(message, StepDone)]

    @property
    def checkpointed(self) -> list[tuple[int, ...]]:
        return [message.steps for message in self.said if isinstance(message, Checkpointed)]
