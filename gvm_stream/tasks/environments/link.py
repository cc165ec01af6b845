"""A worker's connection to the process that started it. Any thread may use it."""

from __future__ import annotations

import asyncio
import faulthandler
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from itertools import count

import msgspec

from gvm_stream.tasks.environments import messages as m
from gvm_stream.verify.frames import frame, frame_without_secrets, read_frame

Reply = m.TurnCompletion | m.ChatResponse


class ProducerLink:
    def __init__(self) -> None:
        """Take over standard input and output, so that what the user's code reads and prints is no message."""
        source, self._out = os.fdopen(os.dup(0), "rb", 0), os.fdopen(os.dup(1), "wb")
        with open(os.devnull, "rb") as nothing:
            os.dup2(nothing.fileno(), 0)
        os.dup2(2, 1)
        sys.stdout = sys.stderr
        self._messages = map(msgspec.msgpack.Decoder(m.ToEnvironment).decode, iter(lambda: read_frame(source), None))
        setup = next(self._messages)
        assert isinstance(setup, m.Setup)
        self.setup = setup
        self._sending, self._lock = threading.Lock(), threading.Lock()
        self._turns = count(os.getpid() << 32)  # a late reply to an earlier worker fits no turn of this one
        self._rollouts: dict[str, int] = {}
        """The rollout of each valid key."""
        self._waiting: dict[int, tuple[int, Future[Reply | None]]] = {}
        """The rollout and the reply of each open turn."""

    def send(self, message: m.FromEnvironment) -> None:
        """Tasks are sent as they are, since they come back to be played."""
        content = frame(message) if isinstance(message, m.Tasks) else frame_without_secrets(message)
        with self._sending, suppress(BrokenPipeError):  # `read` sees the end, too
            self._out.write(content)
            self._out.flush()

    def read(self, deliver: Callable[[m.ToEnvironment | None], object]) -> None:
        """Pass on all messages but replies, and None after the last. Without its producer the process ends, even if
        the user's code hangs with the interpreter's lock."""
        try:
            for message in self._messages:
                if isinstance(message, m.Ping):
                    faulthandler.dump_traceback_later(self.setup.timeout_s + 3 * m.STOP_S, exit=True)
                if isinstance(message, Reply):
                    self._reply(message.turn, message)
                else:
                    deliver(message)
        finally:
            faulthandler.dump_traceback_later(m.STOP_S if self.setup.id else m.STOP_S / 2, exit=True)
            deliver(None)

    def admit(self, rollout: int, key: str) -> None:
        with self._lock:
            self._rollouts[key] = rollout

    def admits(self, key: str) -> bool:
        return key in self._rollouts

    def revoke(self, rollout: int) -> None:
        """End the keys and the open requests of a rollout."""
        with self._lock:
            self._rollouts = {key: own for key, own in self._rollouts.items() if own != rollout}
            turns = [turn for turn, (own, _) in self._waiting.items() if own == rollout]
        for turn in turns:
            self._reply(turn, None)

    async def ask(self, key: str, request: m.Turn | m.ChatRequest) -> Reply | None:
        """Return the reply to a request of the rollout with this key, or None if there is no such rollout any more."""
        reply: Future[Reply | None] = Future()
        with self._lock:
            if (rollout := self._rollouts.get(key)) is None:
                return None
            self._waiting[turn := next(self._turns)] = rollout, reply
        self.send(msgspec.structs.replace(request, rollout=rollout, turn=turn))
        return await asyncio.wrap_future(reply)

    def _reply(self, turn: int, reply: Reply | None) -> None:
        with self._lock:
            waiting = self._waiting.pop(turn, None)
        if waiting and waiting[1].set_running_or_notify_cancel():
            waiting[1].set_result(reply)
