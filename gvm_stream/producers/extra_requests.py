"""Generates and judges the extra requests of a `RequestMethod`. To the session, it is an engine that adds rewards."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path

import numpy as np
import trio
from msgspec.structs import replace

from gvm_stream.methods import ExtraRequest, RequestMethod
from gvm_stream.producers.engine_thread import Completed, EngineThread, Event
from gvm_stream.producers.engines.base import Completion, Int32, Request
from gvm_stream.producers.relay import Relay
from gvm_stream.producers.verdict_waits import Holds
from gvm_stream.sample import SampleKind
from gvm_stream.stream.protocol.messages import Canary
from gvm_stream.verify.outages.scoring import score
from gvm_stream.verify.pool import VerifierPool
from gvm_stream.verify.verdict import Verdict, VerdictScored, VerdictUnscorable

log = logging.getLogger(__name__)

FIRST_ID = 1 << 62
"""Ids of the requests for extra responses begin here, above all rollout ids."""
COMPLETE = ("stop", "length")


class ExtraResponses:
    """Extra responses that are generated and judged together."""

    def __init__(self, ids: list[int]) -> None:
        self.ids = ids
        """Ids of their requests."""
        self.rollouts: list[RolloutInFlight] = []
        """The rollouts that need them."""
        self.ended = trio.Event()
        self.rewards: tuple[float | None, ...] = ()
        self.tokens = 0
        self._reported = False

    def new_tokens(self) -> int:
        """Return the number of tokens that no rollout has reported yet, and count them as reported."""
        found = 0 if self._reported else self.tokens
        self._reported = True
        return found


class RolloutInFlight:
    def __init__(self, request: Request) -> None:
        self.request = request
        self.tokens = 0
        """Length of the response once it is complete."""
        self.aborted = False
        self.answers: list[ExtraResponses] = []

    def needs(self, answers: ExtraResponses) -> None:
        self.answers.append(answers)
        answers.rollouts.append(self)


class WithExtraRequests(Relay):
    """Relay that adds extra responses to training rollouts. Evaluation rollouts have none."""

    def __init__(
        self,
        method: RequestMethod,
        engine: EngineThread,
        nursery: trio.Nursery,
        pool: VerifierPool,
        decode: Callable[[Sequence[int]], str],
    ) -> None:
        super().__init__(engine, nursery)
        self._method, self._pool, self._decode = method, pool, decode
        self._rollouts: dict[int, RolloutInFlight] = {}
        self._shared: dict[tuple[str, bytes], ExtraResponses] = {}
        """The responses to `prompt_requests` under the weights in use, by prompt."""
        self._numbers = count(FIRST_ID)
        self._problems: set[str] = set()
        self._holds = Holds()

    @property
    def progress(self) -> dict[int, int]:
        """Tokens of a rollout so far, with those of its extra responses."""
        return {
            rollout_id: rollout.tokens
            + self._tokens(rollout_id)
            + sum(answers.tokens or sum(map(self._tokens, answers.ids)) for answers in rollout.answers)
            for rollout_id, rollout in self._rollouts.items()
        }

    @property
    def awaiting_verdicts(self) -> set[int]:
        held = self._holds.ids
        return {
            rollout_id
            for rollout_id, rollout in self._rollouts.items()
            if rollout_id not in self._generating and any(answers.ids[0] in held for answers in rollout.answers)
        }

    def submit(self, requests: list[Request]) -> None:
        for request, end in zip(requests, self._generate(requests), strict=True):
            rollout = self._rollouts[request.id] = RolloutInFlight(request)
            if request.kind is SampleKind.TRAINING and (wanted := self._method.prompt_requests()):
                if (prompt := _prompt(request)) not in self._shared:
                    self._shared[prompt] = self._answers(request, wanted)
                rollout.needs(self._shared[prompt])
            self._nursery.start_soon(self._run, rollout, end)

    def abort(self, ids: list[int]) -> None:
        aborted = [self._rollouts[id] for id in ids if id in self._rollouts]
        for rollout in aborted:
            rollout.aborted = True
        unwanted = list(ids)
        for rollout in aborted:
            for answers in rollout.answers:
                if all(other.aborted for other in answers.rollouts):
                    unwanted += answers.ids
                    self._shared.pop(_prompt(rollout.request), None)
        self._engine.abort(unwanted)
        self._holds.release(unwanted)

    def load_weights(self, path: Path, version: int, canary: Canary | None) -> None:
        self._shared.clear()  # the engine makes later requests with the new weights
        super().load_weights(path, version, canary)

    def _request_ids(self, rollout_id: int) -> list[int]:
        return [rollout_id, *(id for answers in self._rollouts[rollout_id].answers for id in answers.ids)]

    async def _run(self, rollout: RolloutInFlight, end: trio.MemoryReceiveChannel[Completion]) -> None:
        """Report a rollout once all its extra responses have ended, so that their tokens are reported, too. An aborted
        one waits for a shared response that other rollouts still need."""
        request, response = rollout.request, await end.receive()
        rollout.tokens = response.tokens.size
        if response.finish not in COMPLETE:
            self.abort([request.id])
        elif request.kind is SampleKind.TRAINING and not rollout.aborted:
            wanted = self._method.response_requests(response.tokens)
            if wanted:
                rollout.needs(self._answers(request, wanted))
        for answers in rollout.answers:
            await answers.ended.wait()
        del self._rollouts[request.id]
        whole = replace(
            response,
            finish="abort" if rollout.aborted and response.finish in COMPLETE else response.finish,
            answers=tuple(reward for answers in rollout.answers for reward in answers.rewards),
            extra_tokens=response.extra_tokens + sum([answers.new_tokens() for answers in rollout.answers]),
        )
        self._out.send_nowait(Completed([whole]))

    def _answers(self, request: Request, wanted: Sequence[ExtraRequest]) -> ExtraResponses:
        """Begin these responses to the prompt of `request`."""
        prefixes = [extra.prefix_ids for extra in wanted]
        requests = [
            replace(
                request,
                id=next(self._numbers),
                prompt_tokens=np.concatenate([request.prompt_tokens, extra.prefix_ids]),
                max_tokens=min(extra.max_tokens, request.max_tokens - extra.prefix_ids.size),
                temperature=extra.temperature,
            )
            for extra in wanted
        ]
        answers = ExtraResponses([request.id for request in requests])
        self._nursery.start_soon(self._judge, answers, request, prefixes, self._generate(requests))
        return answers

    async def _judge(
        self,
        answers: ExtraResponses,
        request: Request,
        prefixes: list[Int32],
        ends: list[trio.MemoryReceiveChannel[Completion]],
    ) -> None:
        """Wait for these answers and have them judged as responses."""
        found = [await end.receive() for end in ends]
        answers.tokens = sum(completion.tokens.size + completion.extra_tokens for completion in found)
        rewards: list[float | None] = [None] * len(found)
        complete = [number for number, completion in enumerate(found) if completion.finish in COMPLETE]
        ids = {number: [*prefixes[number].tolist(), *found[number].tokens.tolist()] for number in complete}
        items = [
            replace(
                request.judged,
                response=self._decode(ids[number]),
                token_ids=ids[number] if request.judged.columns else (),
                truncated=found[number].finish == "length",
                tokens=len(ids[number]),
            )
            for number in complete
        ]
        verdicts: list[Verdict] = []
        if not all(rollout.aborted for rollout in answers.rollouts):
            with self._holds.hold(answers.ids):
                verdicts = await score(self._pool, items)
        for number, verdict in zip(complete, verdicts, strict=False):
            if isinstance(verdict, VerdictScored) and verdict.error:  # only the allocator knows a stand-in's worth
                verdict = VerdictUnscorable(verdict.error)
            if isinstance(verdict, VerdictScored):
                rewards[number] = verdict.reward
            elif verdict.cause not in self._problems:
                self._problems.add(verdict.cause)
                log.warning("an extra answer got no verdict, so its rollouts have no advantage: %s", verdict.reason)
        answers.rewards = tuple(rewards)
        answers.ended.set()


def _prompt(request: Request) -> tuple[str, bytes]:
    return request.judged.prompt, request.prompt_tokens.tobytes()


@asynccontextmanager
async def run_extra_requests(
    method: RequestMethod,
    engine: EngineThread,
    events: trio.MemoryReceiveChannel[Event],
    pool: VerifierPool,
    decode: Callable[[Sequence[int]], str],
) -> AsyncIterator[WithExtraRequests]:
    await trio.to_thread.run_sync(method.setup_producer)
    async with trio.open_nursery() as nursery:
        answering = WithExtraRequests(method, engine, nursery, pool, decode)
        nursery.start_soon(answering.pass_on, events)
        yield answering
        nursery.cancel_scope.cancel()
