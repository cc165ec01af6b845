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
from gvm_stream.producers.episodes import Episodes
from gvm_stream.producers.transcript import Transcript
from gvm_stream.tasks.environments import messages as m
from gvm_stream.tasks.environments.agents.request import TurnLimits
from gvm_stream.tasks.environments.tools.call_parsing import ToolSyntax
from gvm_stream.tasks.environments.tools.loop import ChatMessage, tool_loop
from gvm_stream.verify.outages.watch import OutageWatch
from gvm_stream.verify.verdict import Verdict, VerdictScored, VerdictUnscorable

SPEAKER = "assistant"


class ToolEpisodes(Episodes):
    def __init__(
        self,
        config: Config,
        engine: EngineThread,
        workers: EpisodeWorkers,
        syntax: ToolSyntax,
        outages: OutageWatch | None = None,
    ) -> None:
        """With `outages`, a call that fails because its service is down is repeated when that is back."""
        super().__init__(config, engine, workers)
        self._tool_outages = outages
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

    async def _result(self, episode: Episode, name: str, arguments: dict[str, Any]) -> str:
        """Return what the model is told about a call. Raise EpisodeOver if there is nothing to tell."""
        match event := await self._call_when_up(episode, name, arguments):
            case m.ToolResult():
                if event.failed:
                    self._notices.tell_tool_error(name, event.text)
                return event.text
            case m.EpisodeEnded():
                raise self._failure(
                    event.problem, event, "environment" if episode.waited < self._timeout_s else "timeout"
                )
            case ProcessEnded():
                raise self._crash(f"the process of tool {name} has ended")
        raise EpisodeOver("abort")

    async def _call_when_up(self, episode: Episode, name: str, arguments: dict[str, Any]) -> EnvironmentEvent | None:
        """Return the end of a call from a time at which the tool worked, or None if the episode is aborted. Only
        time-outs and errors of servers can be outages: the model must see those that its arguments have caused."""
        ended: EnvironmentEvent | None = None

        async def attempt(*, control: bool) -> list[Verdict]:
            nonlocal ended
            caller = Episode(episode.request) if control else episode
            reply, inbox = trio.open_memory_channel[EnvironmentEvent](1)
            call = m.ToolCall(rollout=next(self._numbers), name=name, arguments=json.dumps(arguments))
            self._nursery.start_soon(self._call, caller, call, reply)
            event = await caller.aborted.receive(inbox)
            ended = ended if control else event
            if isinstance(event, m.ToolResult) and event.fault:
                return [VerdictUnscorable(f"tool {name}: {event.text[:200]}", "environment", event.fault)]
            if isinstance(event, m.EpisodeEnded) and caller.waited >= self._timeout_s:
                return [VerdictUnscorable(event.problem, "timeout")]
            return [VerdictScored(1.0)] if isinstance(event, m.ToolResult) and not event.failed else []

        with self._holds.hold([episode.request.id]) as held:
            if self._tool_outages and not episode.aborted.is_set():
                await self._tool_outages.score(
                    attempt, kind=f"tool {name}", prompt=episode.request.judged.prompt, tries=1
                )
            else:
                await attempt(control=False)
        return None if held.cancelled_caught else ended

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
