"""Rollouts with `environment.agent`. The worker runs the agent, and its requests are rendered and answered here."""

from __future__ import annotations

import json
from functools import cached_property, partial

from msgspec.structs import replace

from gvm_stream.common.error_kinds import kind_of
from gvm_stream.config import Config
from gvm_stream.config.verifier import used_kinds
from gvm_stream.producers.engine_thread import EngineThread
from gvm_stream.producers.engines.base import Completion
from gvm_stream.producers.environment_worker import EpisodeWorkers
from gvm_stream.producers.episode_state import Episode
from gvm_stream.producers.episodes import NO_REWARD, Episodes
from gvm_stream.tasks.data.limits import max_prompt_characters
from gvm_stream.tasks.environments import messages as m
from gvm_stream.tasks.environments.agents.history import ChatHistory
from gvm_stream.tasks.environments.agents.request import InvalidRequest, read_request
from gvm_stream.tasks.environments.agents.response import response_body
from gvm_stream.tasks.environments.tools.call_parsing import ToolSyntax
from gvm_stream.tasks.environments.tools.check import template_problem
from gvm_stream.verify.outages.watch import OutageWatch
from gvm_stream.verify.verdict import VerdictUnscorable


class AgentEpisodes(Episodes):
    NAME = "agent"

    def __init__(
        self,
        config: Config,
        engine: EngineThread,
        workers: EpisodeWorkers,
        syntax: ToolSyntax,
        outages: OutageWatch | None = None,
    ) -> None:
        super().__init__(config, engine, workers, outages)
        self._syntax = syntax

    async def _play(self, episode: Episode) -> Completion:
        item, history = episode.request.judged, ChatHistory(self._syntax)
        begin = m.Begin(
            rollout=next(self._numbers), data=item.columns, step=item.step, max_steps=item.max_steps, epoch=item.epoch
        )
        ended = await self._serve(episode, begin, partial(self._chat, episode, history))
        result = ended.result or m.AgentResult(response="")
        takes_reward = "agent" in ((item.kind,) if item.kind else used_kinds(self._config.verifier))
        if takes_reward and not (result.verdict or episode.exhausted or ended.blame):
            expected = "expected a number, or a reward that judges its response"
            raise self._failure(
                VerdictUnscorable(f"agent: it returned no reward; {expected}", "environment", raised=True)
            )
        if result.verdict and not takes_reward:
            self._notices.tell(
                "unused reward",
                'the reward that the agent returns has no effect, since "agent" is not among the rewards; add it to '
                "them, or return the response as a text",
            )
        messages, stand_in = history.completion(), bool(ended.problem) or (takes_reward and not result.verdict)
        if result.response is not None:
            messages[-1] = {**messages[-1], "content": result.response}
        result = replace(result, verdict=result.verdict or NO_REWARD, response=m.encodable(messages[-1]["content"]))
        episode.truncated = episode.exhausted  # a turn that ends at the agent's own limit is as it was asked for
        return replace(
            episode.completion(),
            messages=result.messages or json.dumps(messages),
            result=result,
            used=episode.used,
            stand_in=stand_in,
        )

    async def _chat(self, episode: Episode, history: ChatHistory, asked: m.ChatRequest) -> m.ChatResponse:
        try:
            body, others = read_request(asked.body)
            if body.tools and self._tools_problem:
                raise InvalidRequest(self._tools_problem)
            if sum(len(one["content"]) for one in body.messages) > max_prompt_characters(self._config.max_length):
                return m.ChatResponse(turn=asked.turn, problem=self._no_room(episode).problem, code=m.NO_ROOM)
            prompt = history.prompt(body, asked.rendered)
        except InvalidRequest as error:
            reason = m.encodable(str(error))
            self._notices.tell(kind_of(reason), f"a request of the agent is refused: {reason}")
            return m.ChatResponse(turn=asked.turn, problem=reason, code=m.INVALID)
        self._name_unused(episode, others)
        turns = []
        for _ in range(body.n):
            turn = await self._generate_turn(
                episode, episode.speaker_of(prompt), prompt, self._syntax.stop_tokens, body
            )
            if turn.problem:
                return m.ChatResponse(turn=asked.turn, problem=turn.problem, code=m.NO_ROOM)
            turns.append((history.add(body, prompt, list(turn.tokens)), turn))
        return m.ChatResponse(turn=asked.turn, body=response_body(body, prompt, turns), stream=body.stream)

    @cached_property
    def _tools_problem(self) -> str:
        problem = template_problem(self._config, self._syntax, [])
        return problem and f"the request has tools, but {problem}"
