"""Rollouts of several turns. To the session, this is an engine.

`Episodes` has what agents, tools and environments share: the turns with their budget of tokens, the time-outs and the
failures. It plays environments itself, and `agents.py` and `tools.py` replace `_play`.
"""

from __future__ import annotations

import json
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from itertools import count
from typing import Any, NamedTuple

import msgspec
import numpy as np
import trio

from gvm_stream.common.error_kinds import kind_of
from gvm_stream.config import Config
from gvm_stream.producers.engine_thread import Completed, EngineThread
from gvm_stream.producers.engines.base import Completion, Request
from gvm_stream.producers.environment_worker import (
    ANSWER_S,
    EnvironmentEvent,
    EnvironmentProcess,
    EpisodeWorkers,
    ProcessEnded,
)
from gvm_stream.producers.episode_state import AbortSignal, Episode, EpisodeOver, Reply
from gvm_stream.producers.episode_time import EpisodeTimer
from gvm_stream.producers.extra_requests import FIRST_ID
from gvm_stream.producers.relay import Relay
from gvm_stream.producers.stop_strings import FIRST_PIECE, StopStrings, first_tokens
from gvm_stream.producers.verdict_waits import Holds
from gvm_stream.sample import SampleKind
from gvm_stream.tasks.environments import messages as m
from gvm_stream.tasks.environments.agents.request import TurnLimits, without_effect
from gvm_stream.tasks.environments.notices import Notices
from gvm_stream.verify.outages.errors import ErrorTracer
from gvm_stream.verify.outages.watch import OutageWatch
from gvm_stream.verify.reward.success import with_success
from gvm_stream.verify.verdict import Verdict, VerdictScored, VerdictUnscorable

NO_REWARD = VerdictScored(0.0, rule="ended without a reward")
"""The verdict on an episode that has ended without a reward, for lack of tokens or by a mistake of the model."""
NO_EVIDENCE = VerdictUnscorable("it has ended early", "environment")
"""The verdict on a trial that shows neither an error nor that the environment works."""
KIND = "environment"
"""The name under which outages and errors of episodes are followed."""
PLAYS = 3
"""Number of times that an episode is played if its errors do not repeat in trials."""
CONTROL_TRIES = 4
"""Number of times that a control is played if it fails in a way that the model may have caused: first with its old
replies, which need not fit an environment that draws at random, and then with new ones."""
MAX_REFUSALS = 32
"""Number of requests without room after which an episode is ended, since it may retry forever."""
Inbox = trio.MemoryReceiveChannel[EnvironmentEvent]


class _RetryEpisode(Exception):
    """Another rollout has ended the process of an episode."""


class Played(NamedTuple):
    """An episode as far as it is needed to play it again."""

    request: Request
    replies: Sequence[Reply]


class Episodes(Relay):
    NAME = "environment"

    def __init__(
        self, config: Config, engine: EngineThread, workers: EpisodeWorkers, outages: OutageWatch | None = None
    ) -> None:
        """With `outages`, episodes that fail because a service is down are played again when it is back, and
        those whose replies cause an error are failures."""
        super().__init__(engine, workers.nursery)
        self._processes, self._config = workers.processes, config
        self.timer, self._notices = EpisodeTimer(), Notices()
        self._in_flight = trio.CapacityLimiter(config.environment.max_in_flight or math.inf)
        self._max_prompt_tokens = config.data.max_prompt_tokens
        self._timeout_s = config.environment.timeout_s
        self._turn_cost, self._second_cost = config.environment.turn_cost, config.environment.second_cost
        self._episodes: dict[int, Episode] = {}
        self._numbers = count()
        self._outages, self._holds = outages, Holds()
        self._errors = self._tracer(outages) if outages else None
        self._loading = trio.Lock()
        self._stops: StopStrings | None = None
        self._discarded = 0
        """Tokens of controls and repeated episodes that no rollout has reported yet."""

    # --- as an engine ---

    @property
    def progress(self) -> dict[int, int]:
        return {rollout_id: episode.tokens + self._tokens(rollout_id) for rollout_id, episode in self._episodes.items()}

    @property
    def awaiting_verdicts(self) -> set[int]:
        """The rollouts outside the engine. Their own time-outs end them, so their leases are renewed."""
        return self._episodes.keys() - self._generating.keys()

    def submit(self, requests: list[Request]) -> None:
        for request in requests:
            self._episodes[request.id] = Episode(request)
            self._nursery.start_soon(self._run, self._episodes[request.id])

    def abort(self, ids: list[int]) -> None:
        for rollout_id in ids:
            if episode := self._episodes.get(rollout_id):
                episode.aborted.set()
        self._engine.abort(ids)
        self._holds.release(ids)

    # --- a rollout ---

    def _tracer(self, outages: OutageWatch) -> ErrorTracer[Any]:
        """Agents and tools may have effects, so nothing is repeated if the user has switched off controls."""
        tracer = ErrorTracer[Any](outages, may_repeat=outages.waits)
        tracer.more_to_come = lambda: len(self._episodes) > tracer.waiting
        return tracer

    async def _run(self, episode: Episode) -> None:
        watched = self._outages and not episode.aborted.is_set()
        completion = await (self._watched(episode.request) if watched else self._complete(episode))
        del self._episodes[episode.request.id]
        extra_tokens, self._discarded = max(0, completion.extra_tokens + self._discarded), 0
        self._out.send_nowait(Completed([msgspec.structs.replace(completion, extra_tokens=extra_tokens)]))

    async def _watched(self, request: Request) -> Completion:
        """Return an episode from a time at which the environment worked, as a failure if its replies cause an error."""
        assert self._outages
        assert self._errors
        played: list[Completion] = []
        case = Played(request, ())

        async def attempt(*, control: bool) -> list[Verdict]:
            nonlocal case
            if control:
                return await self._control(case)
            episode = self._episodes[request.id] = Episode(request, case.replies)
            played.append(await self._complete_or_abort(episode))
            await trio.lowlevel.checkpoint_if_cancelled()
            case = Played(request, episode.replies or case.replies)
            return _verdicts(played[-1])

        with self._holds.hold([request.id]) as held:
            for _ in range(PLAYS):
                verdicts = await self._outages.score(attempt, kind=KIND, prompt=request.judged.prompt, tries=1)
                if not (verdicts and played[-1].sampled.size):
                    break
                if isinstance(verdict := verdicts[0], VerdictScored):
                    self._errors.examples[KIND].add(request.judged.prompt, case, verdict)
                    break
                evaluation = request.kind is SampleKind.EVALUATION
                verdict = await self._errors.decide(KIND, case, verdict, self._trial, evaluation=evaluation)
                if isinstance(verdict, VerdictUnscorable):
                    break
                if verdict.error:
                    played[-1] = msgspec.structs.replace(played[-1], finish="stop", error="", verdict=verdict)
                    break
        last = played.pop() if played else Episode(request).completion("abort")
        if held.cancelled_caught:
            last = msgspec.structs.replace(last, finish="abort", verdict=None)
        self._discarded += sum(one.sampled.size + one.extra_tokens for one in played)
        return last

    async def _control(self, case: Played) -> list[Verdict]:
        """Play an episode that only shows whether the environment works."""
        for _ in range(CONTROL_TRIES):
            completion = await self._replay(case.request, case.replies)
            verdict, case = completion.verdict, Played(case.request, ())
            raised = isinstance(verdict, VerdictUnscorable) and verdict.cause != "timeout" and not verdict.fault
            if not (raised or completion.stand_in):
                break
        return _verdicts(completion)

    async def _trial(self, row: Played, response: Played) -> Verdict:
        return next(iter(_verdicts(await self._replay(row.request, response.replies))), NO_EVIDENCE)

    async def _replay(self, request: Request, replies: Sequence[Reply]) -> Completion:
        """Play an episode that is no rollout. The engine only generates what it needs beyond `replies`."""
        other = msgspec.structs.replace(request, id=FIRST_ID + next(self._numbers))
        completion = await self._complete_or_abort(Episode(other, replies, any_context=True))
        self._discarded += completion.sampled.size + completion.extra_tokens
        await trio.lowlevel.checkpoint_if_cancelled()
        return completion

    async def _complete_or_abort(self, episode: Episode) -> Completion:
        """Play an episode. If the caller is cancelled, abort it and still return it, for its tokens."""
        send, ended = trio.open_memory_channel[Completion](1)

        async def play() -> None:
            with send:
                send.send_nowait(await self._complete(episode))

        self._nursery.start_soon(play)
        try:
            return await ended.receive()
        except trio.Cancelled:
            episode.aborted.set()
            self._engine.abort([episode.request.id])
            with trio.CancelScope(shield=True):
                async for completion in ended:
                    return completion
            raise

    async def _complete(self, episode: Episode) -> Completion:
        async with self._in_flight:
            with self.timer.episode(episode):
                while not episode.aborted.is_set():
                    try:
                        return await self._play(episode)
                    except EpisodeOver as over:
                        return episode.completion(*over.args)
                    except _RetryEpisode:
                        episode.restart()
        return episode.completion("abort")

    async def _play(self, episode: Episode) -> Completion:
        """Play an episode to its end, or raise EpisodeOver."""
        begin = m.Begin(rollout=next(self._numbers), **json.loads(episode.request.judged.columns))
        ended = await self._serve(episode, begin, partial(self._answer, episode))
        if ended.problem:
            completion = episode.completion("length" if episode.exhausted else "stop", verdict=NO_REWARD)
            return msgspec.structs.replace(completion, stand_in=True)
        rule = ", ".join(f"{name} {value:g}" for name, value in ended.parts.items())
        verdict = with_success(self._config.verifier, VerdictScored(ended.reward, rule=rule, parts=ended.scores))
        return episode.completion(verdict=verdict, speakers=ended.speakers)

    async def _answer(self, episode: Episode, turn: m.Turn) -> m.TurnCompletion:
        try:
            limits = msgspec.convert({"max_tokens": turn.max_tokens or None, **turn.fields}, TurnLimits)
        except msgspec.ValidationError as error:
            return m.TurnCompletion(turn=turn.turn, problem=f"the request cannot be read: {error}")
        self._name_unused(episode, turn.fields)
        if turn.speaker not in episode.transcripts and len(turn.prompt) > self._max_prompt_tokens:
            answer = self._no_room(episode)
        else:
            answer = await self._generate_turn(episode, turn.speaker, turn.prompt, turn.stop_token_ids, limits)
        if not turn.max_tokens:  # a turn that ends at the limit of its own request is as it was asked for
            episode.truncated = episode.exhausted
        return msgspec.structs.replace(answer, turn=turn.turn)

    # --- the worker ---

    async def _serve(
        self, episode: Episode, begin: m.Begin, answer: Callable[[Any], Awaitable[m.ToEnvironment]]
    ) -> m.EpisodeEnded:
        """Have a worker play an episode, and answer its requests. They take turns, because they share one budget.
        Raise EpisodeOver for a failure, unless it is due to the model or the episode has used up its tokens.
        """
        process = self._least_busy()
        with process.rollout(begin) as inbox:
            while True:
                event = await self._receive(episode, process, inbox, begin.rollout, episode.aborted)
                if not isinstance(event, m.Turn | m.ChatRequest):
                    break
                if episode.refusals >= MAX_REFUSALS:
                    event = m.EpisodeEnded(rollout=begin.rollout, problem="its tokens are used up")
                    break
                process.send(await answer(event))
            if episode.aborted.is_set():
                raise EpisodeOver("abort")
            ended = event or await self._end(process, inbox, begin.rollout, f"no reply within {self._timeout_s:g} s")
        if isinstance(ended, ProcessEnded):
            raise _RetryEpisode if ended.by_another else self._crash(f"the {self.NAME}'s process has ended")
        assert isinstance(ended, m.EpisodeEnded)
        episode.exhausted |= ended.blame == "limit" and bool(episode.transcripts)
        if ended.problem and not (episode.exhausted or (ended.blame and episode.transcripts)):
            raise self._failure(error_of(f"{self.NAME}: {ended.problem}", ended, timed_out=not event), ended)
        if not episode.transcripts:
            too_long = f"its first prompt is longer than data.max_prompt_tokens = {self._max_prompt_tokens}"
            why = too_long if episode.exhausted else "expected a request through the client of its rollout"
            raise self._failure(
                VerdictUnscorable(f"{self.NAME}: it returned without calling the model; {why}", "environment")
            )
        if ended.problem:
            kind = "truncated" if episode.exhausted else "a failure of the model"
            self._notices.tell(f"{kind} {ended.origin}", f"a rollout counts as {kind}, after {ended.problem}")
        return ended

    def _least_busy(self) -> EnvironmentProcess:
        return min(self._processes, key=lambda process: process.rollouts)

    async def _receive(
        self, episode: Episode, process: EnvironmentProcess, inbox: Inbox, rollout: int, unless: AbortSignal
    ) -> EnvironmentEvent | None:
        """Return the next event, or None after the time-out or if `unless` is set. Time in which other rollouts hold
        the process does not count."""
        found, since = None, trio.current_time()
        while not (found or unless.is_set()) and episode.waited < self._timeout_s:
            began = trio.current_time()
            found = await unless.receive(inbox, process.interval_s)
            episode.waited += min(trio.current_time() - began, process.interval_s) * process.is_free_for(rollout)
        episode.extra_cost += self._second_cost * (trio.current_time() - since)
        return found

    async def _end(self, process: EnvironmentProcess, inbox: Inbox, rollout: int, problem: str) -> m.EpisodeEnded:
        """Cancel a rollout that has timed out. Its end has the place where it waited, if the worker answers."""
        process.send(m.EndEpisode(rollout=rollout))
        with trio.move_on_after(ANSWER_S):
            while isinstance(event := await inbox.receive(), m.Turn | m.ChatRequest):
                pass
            if isinstance(event, m.EpisodeEnded):
                return msgspec.structs.replace(event, problem=problem, result=None)
        return m.EpisodeEnded(rollout=rollout, problem=problem)

    def _failure(self, error: VerdictUnscorable, ended: m.EpisodeEnded | None = None) -> EpisodeOver:
        """Return the end of an episode with an error. The user is told of the first of each kind."""
        origin, traceback = (ended.origin, ended.traceback) if ended else ("", "")
        text = f"a rollout has ended with an error: {error.reason}\n{traceback}".strip()
        self._notices.tell(origin or kind_of(error.reason), text)
        return EpisodeOver(verdict=error)

    def _crash(self, reason: str) -> EpisodeOver:
        self._notices.tell(reason, f"{reason}, and is restarted; its output is in the producer's log")
        return EpisodeOver("error", reason, VerdictUnscorable(reason, "crashed", raised=True))

    # --- a turn ---

    def _name_unused(self, episode: Episode, fields: Mapping[str, object]) -> None:
        sampling = {name: getattr(episode.request, name) for name in ("temperature", "top_p", "top_k", "min_p")}
        for name, sentence in without_effect(fields, sampling):
            self._notices.tell(f"field {name}", sentence)

    def _no_room(self, episode: Episode) -> m.TurnCompletion:
        episode.truncated = episode.exhausted = True
        episode.refusals += 1
        budget = f"a rollout has {episode.request.max_tokens} tokens (sampling.max_tokens)"
        return m.TurnCompletion(truncated=True, problem=f"the context length is used up: {budget}")

    async def _generate_turn(
        self, episode: Episode, speaker: str, prompt: Sequence[int], end_tokens: tuple[int, ...], limits: TurnLimits
    ) -> m.TurnCompletion:
        """Have the engine generate a turn. Raise EpisodeOver if it is aborted or fails."""
        known = episode.transcripts.get(speaker)
        first = min(known.first_prompt if known else len(prompt), self._max_prompt_tokens)
        # What was sampled counts even if the template has taken it out of the prompt, as many do with reasoning.
        used = max(len(prompt) - first, episode.tokens)
        if (room := episode.request.max_tokens - used) < 1:
            return self._no_room(episode)
        request = msgspec.structs.replace(
            episode.request, max_tokens=min(room, limits.limit or room), stop_token_ids=end_tokens
        )
        before = episode.tokens
        with self.timer.turn(episode):
            turn = await self._sample(episode, speaker, prompt, request, limits.stops)
        episode.used, episode.waited = max(episode.used, used + episode.tokens - before), 0.0
        episode.extra_cost += self._turn_cost
        episode.truncated = turn.truncated
        episode.exhausted |= turn.truncated and request.max_tokens == room
        return turn

    async def _sample(
        self, episode: Episode, speaker: str, prompt: Sequence[int], request: Request, stops: Sequence[str]
    ) -> m.TurnCompletion:
        tokens: list[int] = []
        logprobs: list[float] = []
        with_stop: tuple[int, ...] = ()
        while left := request.max_tokens - len(tokens):
            context, size = [*prompt, *tokens], min(left, max(FIRST_PIECE, len(tokens))) if stops else left
            piece = msgspec.structs.replace(request, prompt_tokens=np.array(context, np.int32), max_tokens=size)
            key = hash(tuple(context))
            done = episode.earlier_reply(key, size) or await self._from_engine(episode, piece)
            if done.finish in ("abort", "error"):
                episode.transcripts[speaker].add(context, done)
                raise EpisodeOver(done.finish, done.error)
            episode.replies.append(Reply(key, done))
            tokens, logprobs = tokens + done.tokens.tolist(), logprobs + done.logprobs.tolist()
            if stops and (found := (await self._stop_strings()).find(tokens, stops)):
                with_stop, surplus, tokens = tuple(tokens[: found[0]]), len(tokens) - found[0], found[1]
                done, logprobs = first_tokens(done, done.tokens.size - surplus), [0.0] * len(tokens)
                episode.discarded += surplus
            episode.transcripts[speaker].add(context, done)
            episode.tokens += done.tokens.size
            if done.finish == "stop" or done.tokens.size < size:
                break
        return m.TurnCompletion(
            tokens=tuple(tokens), logprobs=tuple(logprobs), truncated=done.finish == "length", with_stop=with_stop
        )

    async def _from_engine(self, episode: Episode, request: Request) -> Completion:
        (end,) = self._generate([request])
        if episode.aborted.is_set():
            self._engine.abort([request.id])
        return await end.receive()

    async def _stop_strings(self) -> StopStrings:
        async with self._loading:
            self._stops = self._stops or await trio.to_thread.run_sync(StopStrings.of, self._config)
        return self._stops


def error_of(reason: str, ended: m.EpisodeEnded, *, timed_out: bool) -> VerdictUnscorable:
    """Return the error of an episode or a tool call. One without an `origin` is no exception, but was dropped or has a
    result that cannot be passed on."""
    if timed_out:
        return VerdictUnscorable(reason, "timeout", ended.fault, raised=not ended.fault)
    return VerdictUnscorable(reason, "environment", ended.fault, raised=bool(ended.origin) and not ended.fault)


def _verdicts(completion: Completion) -> list[Verdict]:
    """Return the verdict of an episode; none if it has ended too early to have asked its services."""
    verdict = completion.verdict or (completion.result and completion.result.verdict)
    return [verdict] if verdict and not completion.stand_in else []
