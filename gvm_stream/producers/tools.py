"""Rollouts with `environment.tools`. They begin with a prompt of the data, and the producer's verifiers judge them."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from typing import Any

import trio
from msgspec.structs import replace

from gvm_stream.config import Config
from gvm_stream.producers.agents import AgentEpisodes
from gvm_stream.producers.engine_thread import EngineThread, Event
from gvm_stream.producers.engines.base import Completion
from gvm_stream.producers.environment_worker import (
    ANSWER_S,
    EnvironmentEvent,
    EnvironmentProcess,
    EpisodeWorkers,
    ProcessEnded,
    run_processes,
)
from gvm_stream.producers.episode_state import AbortSignal, Episode, EpisodeOver
from gvm_stream.producers.episodes import NO_EVIDENCE, Episodes, error_of
from gvm_stream.producers.transcript import Transcript
from gvm_stream.sample import SampleKind
from gvm_stream.tasks.environments import messages as m
from gvm_stream.tasks.environments.agents.request import TurnLimits
from gvm_stream.tasks.environments.tools.call_parsing import ToolSyntax
from gvm_stream.tasks.environments.tools.loop import ChatMessage, tool_loop
from gvm_stream.verify.outages.watch import OutageWatch
from gvm_stream.verify.verdict import Verdict, VerdictScored, VerdictUnscorable

SPEAKER = "assistant"
WORKED, RAISED = VerdictScored(1.0), VerdictScored(0.0)
"""The verdicts on a call that has returned, and on one whose exception the model is told."""
Arguments = dict[str, Any]
CallEnd = m.ToolResult | EpisodeOver
"""What the model is told about a call, or the end of the episode if there is nothing to tell."""


class ToolEpisodes(Episodes):
    def __init__(
        self,
        config: Config,
        engine: EngineThread,
        workers: EpisodeWorkers,
        syntax: ToolSyntax,
        outages: OutageWatch | None = None,
    ) -> None:
        """With `outages`, a call that fails because its service is down is repeated when that is back, and a
        call whose arguments make the tool hang or crash is a failure."""
        super().__init__(config, engine, workers)
        self._tool_outages, self._errors = outages, self._tracer(outages) if outages else None
        processes = workers.processes
        self._syntax, self._max_iterations = syntax, config.environment.max_tool_calling_iterations
        self._names = {schema["function"]["name"] for schema in processes[0].loaded.schemas}
        self._concurrent = processes[0].loaded.concurrent
        self._release, self._idle = trio.open_memory_channel[EnvironmentProcess](len(processes))
        """The processes that run no plain function. Calls wait here, so that waiting does not count as hanging."""
        for process in processes:
            self._release.send_nowait(process)

    async def _play(self, episode: Episode) -> Completion:
        prompt: list[int] = episode.request.prompt_tokens.tolist()
        episode.transcripts[SPEAKER], turn = Transcript(prompt), m.TurnCompletion()

        def text() -> list[int]:
            return [token for token in prompt if token >= 0]  # a tokenizer cannot decode image ids

        async def generate(results: list[ChatMessage]) -> tuple[ChatMessage, bool] | None:
            nonlocal turn
            if results:
                if not (continued := self._syntax.next_prompt(text(), list(turn.tokens), results)):
                    return None
                prompt.extend(continued[len(text()) :])
            turn = await self._generate_turn(episode, SPEAKER, prompt, self._syntax.stop_tokens, TurnLimits())
            return None if turn.problem else (self._syntax.parse(text(), list(turn.tokens)), turn.truncated)

        messages = await tool_loop(generate, partial(self._result, episode), self._names, self._max_iterations)
        return replace(episode.completion(), messages=json.dumps(messages))

    async def _result(self, episode: Episode, name: str, arguments: Arguments) -> str:
        """Return what the model is told about a call. Raise EpisodeOver if there is nothing to tell."""
        end: CallEnd = EpisodeOver("abort")
        with self._holds.hold([episode.request.id]):
            watched = self._tool_outages and not episode.aborted.is_set()
            end = await (self._watched_call if watched else self._call_once)(episode, name, arguments)
        if isinstance(end, EpisodeOver):
            raise end
        if end.failed:
            self._notices.tell_tool_error(name, end.text)
        return end.text

    async def _watched_call(self, episode: Episode, name: str, arguments: Arguments) -> CallEnd:
        """Return the end of a call from a time at which the tool worked. Only time-outs, crashes and errors of servers
        can be outages: the model must see the exceptions that its arguments have caused."""
        assert self._tool_outages
        assert self._errors
        kind, request = f"tool {name}", episode.request
        ends: list[CallEnd] = []

        async def attempt(*, control: bool) -> list[Verdict]:
            end = await self._call_once(Episode(request) if control else episode, name, arguments)
            if not control:
                ends.append(end)
            verdict = _verdict(name, end)
            is_error = isinstance(verdict, VerdictUnscorable) and (verdict.raised or verdict.fault)
            return [verdict] if is_error or verdict == WORKED else []

        async def trial(_: Arguments, other: Arguments) -> Verdict:
            end = await self._call_once(Episode(request), name, other)
            if other is arguments:
                ends.append(end)
            return _verdict(name, end)

        await self._tool_outages.score(attempt, kind=kind, prompt=request.judged.prompt, tries=1)
        verdict = _verdict(name, ends[-1])
        if verdict == WORKED:
            self._errors.examples[kind].add(request.judged.prompt, arguments, WORKED)
        elif isinstance(ends[-1], EpisodeOver) and verdict is not NO_EVIDENCE:
            evaluation = request.kind is SampleKind.EVALUATION
            verdict = await self._errors.decide(kind, arguments, verdict, trial, evaluation=evaluation)
            if isinstance(verdict, VerdictScored) and verdict.error:
                return EpisodeOver("stop", verdict=verdict)
        return ends[-1]

    async def _call_once(self, episode: Episode, name: str, arguments: Arguments) -> CallEnd:
        reply, inbox = trio.open_memory_channel[EnvironmentEvent](1)
        call = m.ToolCall(rollout=next(self._numbers), name=name, arguments=json.dumps(arguments))
        self._nursery.start_soon(self._call, episode, call, reply)
        match event := await episode.aborted.receive(inbox):
            case m.ToolResult():
                return event
            case m.EpisodeEnded():
                return self._failure(error_of(event.problem, event, timed_out=episode.waited >= self._timeout_s), event)
            case ProcessEnded(by_another=True):
                return await self._call_once(episode, name, arguments)
            case ProcessEnded():
                return self._crash(f"the process of tool {name} has ended")
        return EpisodeOver("abort")

    async def _call(self, episode: Episode, call: m.ToolCall, reply: trio.MemorySendChannel[EnvironmentEvent]) -> None:
        """Make a call. A plain function cannot be cancelled, so it keeps its process even if its rollout is aborted."""
        concurrent, since = call.name in self._concurrent, trio.current_time()
        async with nullcontext(self._least_busy()) if concurrent else self._idle_process() as process:
            await process.ready.wait()
            if episode.aborted.is_set():
                return
            episode.extra_cost += self._second_cost * (trio.current_time() - since)
            cancelled, episode.waited = episode.aborted if concurrent else AbortSignal(), 0.0
            problem = f"tool {call.name}: no result within environment.timeout_s = {self._timeout_s:g}"
            with process.rollout(call) as inbox:
                if event := await self._receive(episode, process, inbox, call.rollout, cancelled):
                    reply.send_nowait(event)
                elif not concurrent:
                    reply.send_nowait(m.EpisodeEnded(rollout=call.rollout, problem=problem))
                    if not await cancelled.receive(inbox, ANSWER_S):
                        process.kill()
                elif not cancelled.is_set():
                    reply.send_nowait(await self._end(process, inbox, call.rollout, problem))

    @asynccontextmanager
    async def _idle_process(self) -> AsyncIterator[EnvironmentProcess]:
        process = await self._idle.receive()
        try:
            yield process
        finally:
            self._release.send_nowait(process)


def _verdict(name: str, end: CallEnd) -> Verdict:
    if isinstance(end, EpisodeOver):
        return end.verdict or NO_EVIDENCE
    if end.fault:
        return VerdictUnscorable(f"tool {name}: {end.text[:200]}", "environment", end.fault)
    return RAISED if end.failed else WORKED


@asynccontextmanager
async def run_episodes(
    config: Config, engine: EngineThread, events: trio.MemoryReceiveChannel[Event], outages: OutageWatch | None = None
) -> AsyncIterator[Episodes]:
    """Start the workers, and end them and all their rollouts with the block."""
    async with run_processes(config) as workers:
        if config.environment.id:
            episodes = Episodes(config, engine, workers, outages)
        else:
            syntax = await trio.to_thread.run_sync(ToolSyntax, config, workers.processes[0].loaded.schemas)
            episodes = (ToolEpisodes if config.environment.tools else AgentEpisodes)(
                config, engine, workers, syntax, outages
            )
        workers.nursery.start_soon(episodes.pass_on, events)
        yield episodes
