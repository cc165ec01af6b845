"""Rollouts with `environment.tools`. They begin with a prompt of the data, and the producer's verifiers judge them."""

from __future__ import annotations

import json
import logging
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from typing import Any

import trio
from msgspec.structs import replace

from gvm_stream.config import Config
from gvm_stream.environments import messages as m
from gvm_stream.environments.tools.syntax import ChatMessage, ToolSyntax
from gvm_stream.producers.engine_thread import EngineThread, Event
from gvm_stream.producers.engines.base import Completion
from gvm_stream.producers.environment import EnvironmentEvent, EnvironmentProcess, ProcessEnded, run_processes
from gvm_stream.producers.episodes import Episode, Episodes, receive_unless, run_environments
from gvm_stream.producers.transcript import Transcript
from gvm_stream.verify.outages.watch import OutageWatch
from gvm_stream.verify.verdict import VerdictUnscorable

log = logging.getLogger(__name__)

SPEAKER = "assistant"


class ToolEpisodes(Episodes):
    def __init__(
        self,
        config: Config,
        engine: EngineThread,
        processes: list[EnvironmentProcess],
        nursery: trio.Nursery,
        syntax: ToolSyntax,
    ) -> None:
        super().__init__(config, engine, processes, nursery)
        self._syntax, self._max_iterations = syntax, config.environment.max_tool_calling_iterations or math.inf
        self._names = {schema["function"]["name"] for schema in processes[0].loaded.schemas}
        self._concurrent = processes[0].loaded.concurrent
        self._release, self._idle = trio.open_memory_channel[EnvironmentProcess](len(processes))
        """The processes that run no plain function. Calls wait here, so that waiting does not count as hanging."""
        for process in processes:
            self._release.send_nowait(process)
        self._failed: set[str] = set()

    async def _complete(self, episode: Episode) -> Completion:
        prompt: list[int] | None = episode.request.prompt_tokens.tolist()
        episode.transcripts[SPEAKER] = Transcript(prompt or ())
        messages: list[ChatMessage] = []
        results: list[ChatMessage] = []
        iterations, stops = 0, self._syntax.stop_tokens
        while prompt:
            turn = await self._speak(
                episode,
                m.Turn(rollout=0, turn=0, speaker=SPEAKER, prompt=tuple(prompt), max_tokens=None, stop_token_ids=stops),
            )
            if isinstance(turn, Completion):
                return episode.completion(turn.finish, turn.error)
            if turn.problem:  # the results do not fit, so they are no part of the response
                break
            text = [token for token in prompt if token >= 0]  # a tokenizer cannot decode image ids
            messages += [*results, self._syntax.parse(text, list(turn.tokens))]
            calls, results = messages[-1].get("tool_calls"), []
            if not calls or turn.truncated or iterations >= self._max_iterations:
                break
            for call in calls:
                if isinstance(result := await self._result(episode, **call["function"]), Completion):
                    return result
                results.append({"role": "tool", "name": call["function"]["name"], "content": result})
            continued = self._syntax.next_prompt(text, list(turn.tokens), results)
            prompt, iterations = continued and prompt + continued[len(text) :], iterations + 1
        return replace(episode.completion(), messages=json.dumps(messages))

    async def _result(self, episode: Episode, name: str, arguments: dict[str, Any]) -> str | Completion:
        """Return what the model is told about a call, or else how the rollout ends."""
        if name not in self._names:
            return str({"error": f"Tool {name} not found."})
        reply, inbox = trio.open_memory_channel[EnvironmentEvent](1)
        call = m.ToolCall(rollout=next(self._numbers), name=name, arguments=json.dumps(arguments))
        self._nursery.start_soon(self._call, episode, call, reply)
        match event := await self._hear(episode, inbox, math.inf):
            case m.ToolResult(failed=False):
                return event.text
            case m.ToolResult():
                if name not in self._failed:
                    self._failed.add(name)
                    log.warning("tool %s has raised its first error, which the model is told: %.300r", name, event.text)
                return str({"error": event.text})
            case m.EpisodeEnded():
                return episode.completion(verdict=VerdictUnscorable(event.problem, "timeout"))
            case ProcessEnded():
                return episode.completion("error", f"the process of tool {name} has ended")
        return episode.completion("abort")

    async def _call(self, episode: Episode, call: m.ToolCall, reply: trio.MemorySendChannel[EnvironmentEvent]) -> None:
        """Make a call. A plain function cannot be cancelled, so it keeps its process even if its rollout is aborted."""
        concurrent = call.name in self._concurrent
        least_busy = min(self._processes, key=lambda process: process.rollouts)
        async with nullcontext(least_busy) if concurrent else self._idle_process() as process:
            await process.ready.wait()
            if episode.aborted.is_set():
                return
            cancelled = episode.aborted if concurrent else trio.Event()
            with process.rollout(call) as inbox:
                if event := await receive_unless(cancelled, inbox, self._timeout_s):
                    reply.send_nowait(event)
                elif not cancelled.is_set():
                    problem = f"tool {call.name}: no result within environment.timeout_s = {self._timeout_s:g}"
                    reply.send_nowait(m.EpisodeEnded(rollout=call.rollout, problem=problem))
                    await self._end(process, inbox, call.rollout)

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
    """Start the processes with the tools or the environment, and end them and all their rollouts with the block."""
    if not config.environment.tools:
        async with run_environments(config, engine, events, outages) as episodes:
            yield episodes
        return
    async with run_processes(config) as (processes, nursery):
        syntax = await trio.to_thread.run_sync(ToolSyntax, config, processes[0].loaded.schemas)
        episodes = ToolEpisodes(config, engine, processes, nursery, syntax)
        nursery.start_soon(episodes.pass_on, events)
        yield episodes
