"""The state of an episode in flight: its conversations and its budget of tokens."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple, TypeVar

import trio

from gvm_stream.producers.engines.base import Completion, Request
from gvm_stream.producers.transcript import Transcript, joined, joined_kept
from gvm_stream.verify.verdict import Verdict

T = TypeVar("T")


class EpisodeOver(Exception):
    """An episode ends early, with these arguments of `Episode.completion`."""

    def __init__(self, finish: str = "", error: str = "", verdict: Verdict | None = None) -> None:
        super().__init__(finish, error, verdict)
        self.verdict = verdict


class AbortSignal:
    """A flag that ends the waits of an episode. Unlike an event, it needs no task to watch it."""

    def __init__(self) -> None:
        self._set = False
        self._waits: set[trio.CancelScope] = set()

    def is_set(self) -> bool:
        return self._set

    async def receive(self, inbox: trio.MemoryReceiveChannel[T], timeout_s: float = math.inf) -> T | None:
        """Return the next value, or None if the flag is set or the time is over before it comes."""
        with trio.move_on_after(0 if self._set else timeout_s) as wait:
            self._waits.add(wait)
            try:
                return await inbox.receive()
            finally:
                self._waits.remove(wait)
        return None

    def set(self) -> None:
        self._set = True
        for wait in self._waits:
            wait.cancel()


class Reply(NamedTuple):
    """What the engine has generated for one request of an episode."""

    context: int
    """Hash of the tokens before it."""
    completion: Completion


class Episode:
    def __init__(self, request: Request, replies: Sequence[Reply] = (), *, any_context: bool = False) -> None:
        """The episode gets the `replies` of an earlier one again wherever it has the same context, because sampling
        anew after an error would favour the replies that cause none. With `any_context` it gets them in their order,
        and is then only fit for experiments."""
        self.request = request
        self.replies: list[Reply] = []
        self._earlier, self._any_context = [*replies], any_context
        self.aborted = AbortSignal()
        self.tokens = 0
        """Number of tokens of the turns that have ended."""
        self.discarded = 0
        """Number of tokens that were sampled and are no part of the episode."""
        self.restart()

    def restart(self) -> None:
        self.discarded, self.tokens = self.discarded + self.tokens, 0
        self._earlier, self.replies = [*self.replies, *self._earlier], []
        self.transcripts: defaultdict[str, Transcript] = defaultdict(Transcript)
        self.used = 0
        """Number of tokens that count against `request.max_tokens`."""
        self.exhausted = False
        """True once a turn has been cut or refused because the tokens are used up."""
        self.truncated = False
        self.refusals = 0
        """Number of turns that were refused for lack of tokens."""
        self.waited = 0.0
        """Seconds since the last turn that count against `environment.timeout_s`."""
        self.extra_cost = 0.0

    def earlier_reply(self, context: int, max_tokens: int) -> Completion | None:
        """Return the reply that is to be given again, if any."""
        for index, reply in enumerate(self._earlier):
            if (self._any_context or reply.context == context) and reply.completion.tokens.size <= max_tokens:
                self.discarded -= reply.completion.tokens.size  # they were counted with the earlier episode
                return self._earlier.pop(index).completion
        return None

    def speaker_of(self, prompt: Sequence[int]) -> str:
        """Return the conversation that a prompt continues, or a new one."""
        continued = (speaker for speaker, one in reversed(self.transcripts.items()) if one.continues(prompt))
        return next(continued, str(len(self.transcripts)))

    def completion(
        self, finish: str = "", error: str = "", verdict: Verdict | None = None, speakers: tuple[str, ...] = ()
    ) -> Completion:
        """Return the conversations of `speakers`, by default all, as one response."""
        transcripts = [self.transcripts[speaker] for speaker in speakers or tuple(self.transcripts)]
        tokens, logprobs, spans = joined(transcripts)
        return Completion(
            id=self.request.id,
            tokens=tokens,
            logprobs=logprobs,
            spans=spans,
            kept=joined_kept(transcripts, spans),
            finish=finish or ("length" if self.truncated else "stop"),
            error=error,
            verdict=verdict,
            extra_cost=self.extra_cost,
            extra_tokens=self.discarded,
        )
