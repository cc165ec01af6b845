"""Environments of `verifiers` 0.4 and newer: a taskset, and the agents that work on its tasks."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from itertools import islice
from typing import Any

from verifiers.v1.clients import ModelContext
from verifiers.v1.clients.train import ElasticRendererPool
from verifiers.v1.configs.agent import agent_config_fields
from verifiers.v1.configs.client import TrainClientConfig
from verifiers.v1.task import Task
from verifiers.v1.types import Sampling, content_text
from verifiers.v1.utils.loaders import (
    default_harness_id,
    env_config_type,
    load_environment,
    load_taskset,
    resolve_env_config,
)

from gvm_stream.environments import messages as m
from gvm_stream.environments.renderers import renderer_of, renderer_settings

CHAT = "gvm_stream_chat"
"""Name under which `verifiers` finds the harness of `chat.py`. It looks for harnesses among top-level modules only."""


class TasksetEnvironment:
    def __init__(self, setup: m.Setup) -> None:
        self._setup = setup
        self._env = load_environment(resolve_env_config(self._config(setup)))
        self._tasks: dict[m.Split, list[Task[Any, Any, Any]]] = {
            "train": list(islice(self._env.taskset, setup.size)),
            "heldout": [],
        }
        if setup.heldout_args:
            taskset = resolve_env_config({"taskset": {"id": setup.id, **setup.args, **setup.heldout_args}}).taskset
            self._tasks["heldout"] = list(islice(load_taskset(taskset), setup.size))
        self._context: ModelContext | None = None

    def tasks(self) -> m.Tasks:
        return m.Tasks(
            train=[_shown(task) for task in self._tasks["train"]],
            heldout=[_shown(task) for task in self._tasks["heldout"]],
        )

    @asynccontextmanager
    async def serving(self, url: str) -> AsyncIterator[None]:
        tokenizer, renderer = renderer_of(self._setup)
        client = TrainClientConfig.model_validate(
            {
                "base_url": url,
                "api_key_var": "GVM_STREAM_NO_KEY",
                "renderer": renderer_settings(tokenizer, renderer),
                "renderer_model_name": tokenizer,
            }
        )
        self._context = ModelContext(model=self._setup.model, client=client, sampling=Sampling())
        pool = ElasticRendererPool(tokenizer, client.renderer, multiplex=client.multiplex)
        async with pool.acquire(), self._env.serving():  # loads the tokenizer before the first rollout waits for it
            yield

    async def play(self, split: m.Split, task: int, joins: Callable[[str], None]) -> m.Ended:
        assert self._context is not None
        episode = await self._env.run_episode(
            self._tasks[split][task], self._context, on_trace=lambda trace: joins(trace.id)
        )
        trained = [trace for trace in episode.traces if trace.agent.trainable]
        errors = [error for trace in episode.traces if not trace.ok for error in trace.errors] + episode.errors
        if not episode.ok:
            reason = f"{errors[-1].type}: {errors[-1].message}" if errors else "it did not complete"
            return m.Ended(rollout=0, problem=" ".join(reason.split()))
        if len(trained) != 1:
            return m.Ended(rollout=0, problem=f"{len(trained)} agents are to be trained at once, expected one")
        (trace,) = trained
        parts = {name: reward.value for name, reward in trace.rewards.items() if reward is not None}
        return m.Ended(rollout=0, reward=trace.reward, parts=parts, speakers=(trace.id,))

    def _config(self, setup: m.Setup) -> dict[str, Any]:
        """Return the configuration of the environment. Agents for which nothing else is said hold their conversation in
        this process."""
        from gvm_stream.environments import chat

        sys.modules[CHAT] = chat
        options = {**setup.options}
        own_harness = default_harness_id(setup.id) != "bash"
        for name, declared in agent_config_fields(env_config_type(setup.id, options.get("id", ""))()).items():
            given = dict(options.get(name, {}))
            if declared.harness is None and not own_harness:
                given.setdefault("harness", {"id": CHAT})
            if "runtime" not in declared.model_fields_set:
                given.setdefault("runtime", {"type": "subprocess"})
            options[name] = given
        return {**options, "taskset": {"id": setup.id, **setup.args}}


def _shown(task: Task[Any, Any, Any]) -> m.Task:
    data = task.data
    chat = [{"role": "system", "content": data.system_prompt}] if data.system_prompt else []
    if isinstance(data.prompt, str):
        chat.append({"role": "user", "content": data.prompt})
    else:
        chat += [{"role": each.role, "content": content_text(each.content)} for each in data.prompt or []]
    return m.Task(messages=chat, answer=str(getattr(data, "answer", "")))
