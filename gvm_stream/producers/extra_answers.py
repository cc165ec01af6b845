"""Extra answers beside the rollouts, whose rewards the advantage needs (`estimators.base.ExtraAnswers`). To the
session, this is an engine whose responses come with these rewards."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path

import numpy as np
import trio
from msgspec.structs import replace

from gvm_stream.config import Config
from gvm_stream.errors import ConfigError
from gvm_stream.models.tokens import load_tokenizer
from gvm_stream.producers.engine import Completion, Int32, Request
from gvm_stream.producers.engine_thread import Completed, EngineThread, Event
from gvm_stream.producers.relay import Relay
from gvm_stream.verify.pool import VerifierPool
from gvm_stream.verify.verdict import VerdictScored
from gvm_stream.wire.messages import Canary

log = logging.getLogger(__name__)

FIRST_ID = 1 << 62
"""Ids of the requests for extra answers begin here, above those of all work."""
COMPLETE = ("stop", "length")
FINAL_ANSWER = "\n\n**Final Answer**\n"
"""Text that forces an answer if the verifier expects no marker, as published with BRPO."""


class Answers:
    """Extra answers that are generated and judged together."""

    def __init__(self, ids: list[int]) -> None:
        self.ids = ids
        """Ids of their requests."""
        self.rollouts: list[Rollout] = []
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


class Rollout:
    """A rollout that goes on."""

    def __init__(self, request: Request) -> None:
        self.request = request
        self.tokens = 0
        """Length of the response once it is complete."""
        self.aborted = False
        self.answers: list[Answers] = []

    def needs(self, answers: Answers) -> None:
        self.answers.append(answers)
        answers.rollouts.append(self)


class WithAnswers(Relay):
    """Rollouts of the training with their extra answers. Those of evaluations have none."""

    def __init__(
        self,
        config: Config,
        forcing: Int32,
        engine: EngineThread,
        nursery: trio.Nursery,
        pool: VerifierPool,
        decode: Callable[[Sequence[int]], str],
    ) -> None:
        """`forcing` are the tokens after which the model answers."""
        super().__init__(engine, nursery)
        self._wanted, self._forcing, self._pool, self._decode = config.extra_answers, forcing, pool, decode
        self._rollouts: dict[int, Rollout] = {}
        self._greedy: dict[tuple[str, bytes], Answers] = {}
        """Greedy answers of the weights in use, by prompt."""
        self._numbers = count(FIRST_ID)
        self._problems: set[str] = set()

    @property
    def progress(self) -> dict[int, int]:
        """Tokens of a rollout so far, with those of its extra answers."""
        return {
            work: rollout.tokens
            + self._tokens(work)
            + sum(answers.tokens or sum(map(self._tokens, answers.ids)) for answers in rollout.answers)
            for work, rollout in self._rollouts.items()
        }

    def submit(self, requests: list[Request]) -> None:
        for request, end in zip(requests, self._generate(requests), strict=True):
            rollout = self._rollouts[request.id] = Rollout(request)
            if self._wanted.greedy and request.id > 0:
                rollout.needs(self._greedy_answer(request))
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
                    self._greedy.pop(_prompt(rollout.request), None)
        self._engine.abort(unwanted)

    def load_weights(self, path: Path, version: int, canary: Canary | None) -> None:
        self._greedy.clear()  # the engine makes later requests with the new weights
        super().load_weights(path, version, canary)

    async def _run(self, rollout: Rollout, end: trio.MemoryReceiveChannel[Completion]) -> None:
        """Report a rollout once all its extra answers have ended, so that their tokens are reported, too. An aborted
        one waits for a greedy answer that other rollouts still need."""
        request, response = rollout.request, await end.receive()
        rollout.tokens = response.tokens.size
        if response.finish not in COMPLETE:
            self.abort([request.id])
        elif request.id > 0 and not rollout.aborted:
            cuts = [cut for cut in self._wanted.cuts if cut < response.tokens.size]
            if cuts:
                starts = [np.concatenate([response.tokens[:cut], self._forcing]) for cut in cuts]
                rollout.needs(self._answers(request, starts, request.temperature, self._wanted.max_tokens))
        for answers in rollout.answers:
            await answers.ended.wait()
        del self._rollouts[request.id]
        whole = replace(
            response,
            finish="abort" if rollout.aborted and response.finish in COMPLETE else response.finish,
            answers=tuple(reward for answers in rollout.answers for reward in answers.rewards),
            extra_tokens=sum([answers.new_tokens() for answers in rollout.answers]),
        )
        self._out.send_nowait(Completed([whole]))

    def _greedy_answer(self, request: Request) -> Answers:
        """Return the greedy answer to this prompt, which is made once for each version of the weights."""
        prompt = _prompt(request)
        if prompt not in self._greedy:
            self._greedy[prompt] = self._answers(request, [np.zeros(0, np.int32)], 0.0, request.max_tokens)
        return self._greedy[prompt]

    def _answers(self, request: Request, starts: list[Int32], temperature: float, most: int) -> Answers:
        """Begin an answer to the prompt of `request` after each of `starts`, of at most `most` tokens."""
        requests = [
            replace(
                request,
                id=next(self._numbers),
                prompt_tokens=np.concatenate([request.prompt_tokens, start]),
                max_tokens=min(most, request.max_tokens - start.size),
                temperature=temperature,
            )
            for start in starts
        ]
        answers = Answers([request.id for request in requests])
        self._nursery.start_soon(self._judge, answers, request, starts, self._generate(requests))
        return answers

    async def _judge(
        self,
        answers: Answers,
        request: Request,
        starts: list[Int32],
        ends: list[trio.MemoryReceiveChannel[Completion]],
    ) -> None:
        """Wait for these answers and have them judged as responses."""
        found = [await end.receive() for end in ends]
        answers.tokens = sum(completion.tokens.size for completion in found)
        rewards: list[float | None] = [None] * len(found)
        complete = [number for number, completion in enumerate(found) if completion.finish in COMPLETE]
        ids = {number: [*starts[number].tolist(), *found[number].tokens.tolist()] for number in complete}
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
        for number, verdict in zip(complete, await self._pool.verify(items), strict=True):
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
async def run_extra_answers(
    config: Config,
    engine: EngineThread,
    events: trio.MemoryReceiveChannel[Event],
    pool: VerifierPool,
    decode: Callable[[Sequence[int]], str],
) -> AsyncIterator[WithAnswers]:
    """Make extra answers until the block ends."""
    forcing = await trio.to_thread.run_sync(_forcing, config)
    async with trio.open_nursery() as nursery:
        answering = WithAnswers(config, forcing, engine, nursery, pool, decode)
        nursery.start_soon(answering.pass_on, events)
        yield answering
        nursery.cancel_scope.cancel()


def _forcing(config: Config) -> Int32:
    """Return the tokens of the text that forces an answer. Raise ConfigError if no answer could follow it."""
    wanted, most = config.extra_answers, config.sampling.max_tokens
    if not wanted.cuts:
        return np.zeros(0, np.int32)
    marker = config.verifier.answer_marker
    text = wanted.text or (f"\n{marker}" if marker else FINAL_ANSWER)
    tokens = load_tokenizer(config.model.source).encode(text, add_special_tokens=False)
    if wanted.cuts[-1] + len(tokens) >= most:
        raise ConfigError(
            f"learner.advantage_options: after {wanted.cuts[-1]} tokens of a response and the {len(tokens)} of "
            f"{text!r}, sampling.max_tokens = {most} leaves no room for an answer; choose smaller budgets"
        )
    return np.array(tokens, np.int32)
