"""Environments of `verifiers` 0.5: a taskset, and the agents that work on its tasks."""

from __future__ import annotations

import json
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, get_args

from verifiers.v1.clients import ModelContext
from verifiers.v1.clients.train import ElasticRendererPool, TrainClient
from verifiers.v1.configs.agent import agent_config_fields
from verifiers.v1.configs.client import TrainClientConfig
from verifiers.v1.configs.runtime import SubprocessConfig
from verifiers.v1.configs.sampling import SamplingConfig
from verifiers.v1.configs.taskset import TasksetConfig
from verifiers.v1.task import Task, TaskData
from verifiers.v1.types import content_text
from verifiers.v1.utils.loaders import (
    default_harness_id,
    env_config_type,
    harness_class,
    load_environment,
    load_taskset,
    resolve_env_config,
)

from gvm_stream.errors import ConfigError
from gvm_stream.tasks.environments import messages as m
from gvm_stream.tasks.environments import no_programs
from gvm_stream.tasks.environments.endpoint import FIELDS
from gvm_stream.tasks.environments.failures import reported
from gvm_stream.tasks.environments.renderers import renderer_of, renderer_settings
from gvm_stream.tasks.environments.task_catalog import TaskSample, Unplayable, sample_tasks

CHAT = "gvm_stream_chat"
"""Name under which `verifiers` finds the harness of `chat_harness.py`. It looks for harnesses among top-level modules
only."""
HELDOUT_SPLITS = ("heldout", "validation", "val", "dev", "eval", "test")
"""Names that tasksets give to their evaluation set, the preferred ones first."""
RENDERED = ("model", "messages", "tools", "stream", "stream_options")
"""Fields of a request that `verifiers` deals with."""
LATER_FIELDS = ("agent_home", "scoring")
"""Fields of a task that `verifiers` 0.4 did not have."""


class TasksetEnvironment:
    def __init__(self, setup: m.Setup) -> None:
        self._setup = setup
        self._without_runtime: list[str] = []
        """The agents that get the runtime `NoPrograms`."""
        self._env = load_environment(resolve_env_config(self._config(setup)))
        self.tasks: dict[m.Split, TaskSample] = {
            "train": sample_tasks(self._env.taskset, setup.size, bounded=self._env.taskset.bounded),
            "heldout": TaskSample([], [], 0),
        }
        if heldout_args := setup.heldout_args or _own_heldout(self._env.taskset.config):
            taskset = resolve_env_config({"taskset": {"id": setup.id, **setup.args, **heldout_args}}).taskset
            heldout = load_taskset(taskset)
            self.tasks["heldout"] = sample_tasks(heldout, setup.size, bounded=heldout.bounded)
        self._require_runtimes()
        self._context: ModelContext | None = None

    def shown(self, task: Task[Any, Any, Any]) -> m.Task:
        data = task.data
        chat = [{"role": "system", "content": data.system_prompt}] if data.system_prompt else []
        if isinstance(data.prompt, str):
            chat.append({"role": "user", "content": data.prompt})
        else:
            chat += [{"role": each.role, "content": content_text(each.content)} for each in data.prompt or []]
        return m.Task(messages=chat, answer=str(getattr(data, "answer", "")))

    def content(self, task: Task[Any, Any, Any]) -> dict[str, Any]:
        attributes = {f".{name}": value for name, value in vars(task).items() if name not in ("data", "config")}
        if task.config != self._env.taskset.config.task:
            attributes[".config"] = task.config.model_dump()
        hidden = {name: getattr(task.data, name) for name, of in type(task.data).model_fields.items() if of.exclude}
        return {**_stored_form(task.data), **hidden, **attributes}

    def rebuild(self, split: m.Split, data: str) -> object:
        like = self.tasks[split].first[0]
        fields = json.loads(data)
        fields["network"] = {"allow": fields.pop("network_allow"), "block": fields.pop("network_block")}
        return type(like)(type(like.data).model_validate_json(json.dumps(fields)), self._env.taskset.config.task)

    @asynccontextmanager
    async def serving(self, url: str) -> AsyncIterator[None]:
        _pass_on_request_fields()
        tokenizer, renderer = renderer_of(self._setup)
        client = TrainClientConfig.model_validate(
            {
                "base_url": url,
                "api_key_var": "GVM_STREAM_NO_KEY",
                "renderer": renderer_settings(renderer),
                "renderer_model_name": tokenizer,
            }
        )
        self._context = ModelContext(model=self._setup.model, client=client, sampling=SamplingConfig())
        pool = ElasticRendererPool(tokenizer, client.renderer, multiplex=client.multiplex)
        async with pool.acquire(), self._env.serving():  # loads the tokenizer before the first rollout waits for it
            yield

    async def play(self, task: Task[Any, Any, Any], joins: Callable[[str], None]) -> m.EpisodeEnded:
        assert self._context is not None
        episode = await self._env.run_episode(task, self._context, on_trace=lambda trace: joins(trace.id))
        if refused := no_programs.NoPrograms.refused:
            cause = f"environment.id = {self._setup.id!r} asks for the program {refused[0]!r}"
            raise Unplayable(no_programs.needs_runtime(cause, self._without_runtime[0]))
        trained = [trace for trace in episode.traces if trace.agent.trainable]
        errors = [error for trace in episode.traces if not trace.ok for error in trace.errors] + episode.errors
        if not episode.ok:
            reason = f"{errors[-1].type}: {errors[-1].message}" if errors else "it did not complete"
            return reported(reason)
        if len(trained) != 1:
            return m.EpisodeEnded(rollout=0, problem=f"{len(trained)} agents are to be trained at once, expected one")
        (trace,) = trained
        if trace.is_dropped:
            return m.EpisodeEnded(rollout=0, problem=f"it has dropped the rollout: {trace.dropped}")
        if trace.is_format_violation and not trace.rewards:
            return m.EpisodeEnded(rollout=0, problem="a reply whose format the harness rejects", blame="mistake")
        parts = {name: reward.value for name, reward in trace.rewards.items() if reward is not None}
        scores = {name: float(value) for name, value in trace.metrics.items() if value is not None}
        scores |= {name: reward.score for name, reward in trace.rewards.items() if reward is not None}
        return m.EpisodeEnded(rollout=0, reward=trace.reward, parts=parts, scores=scores, speakers=(trace.id,))

    def _config(self, setup: m.Setup) -> dict[str, Any]:
        """Agents for which nothing else is configured hold their conversation in this process. Programs run on this
        machine only if the user says so, and not because the environment does."""
        from gvm_stream.tasks.environments import chat_harness

        sys.modules[CHAT] = chat_harness
        options = {**setup.options}
        own_harness = default_harness_id(setup.id) != "bash"
        for name, declared in agent_config_fields(env_config_type(setup.id, options.get("id", ""))()).items():
            given = dict(options.get(name, {}))
            if declared.harness is None and not own_harness:
                given.setdefault("harness", {"id": CHAT})
            has_sandbox = "runtime" in declared.model_fields_set and not isinstance(declared.runtime, SubprocessConfig)
            if not has_sandbox and "runtime" not in given:
                given["runtime"] = dict(no_programs.SETTINGS)
                self._without_runtime.append(name)
            options[name] = given
        return {**options, "taskset": {"id": setup.id, **setup.args}}

    def _require_runtimes(self) -> None:
        """Raise ConfigError if the source of the environment shows that an agent without a runtime needs one. What it
        does not show, `play` finds."""
        agents = agent_config_fields(self._env.config)
        tasks = {type(task) for sample in self.tasks.values() for task in sample.taken}
        shared = [type(self._env), *tasks] if len(self._without_runtime) == len(agents) else []
        for name in self._without_runtime:
            harness_id = agents[name].harness.id if agents[name].harness else default_harness_id(self._setup.id)
            harness = harness_class(harness_id)
            if harness.__module__.startswith("verifiers."):
                raise ConfigError(no_programs.needs_runtime(f"the harness {harness_id!r} is a program", name))
            if place := no_programs.program_start([harness, *shared]):
                raise ConfigError(no_programs.needs_runtime(place, name))


def _stored_form(data: TaskData) -> dict[str, Any]:
    """Return the fields of a task in the form of `verifiers` 0.4. A run stores its tasks, and finds them again by a
    hash of these, so they must not change with the library's release."""
    declared = type(data).model_fields
    unused = {name for name in LATER_FIELDS if getattr(data, name) == declared[name].default}
    fields = data.model_dump(exclude={"network", *unused})
    return {**fields, "network_allow": data.network.allow, "network_block": data.network.block}


def _pass_on_request_fields() -> None:
    """Have the library's client send the fields of a harness's request, such as `max_tokens`, which it would drop."""
    get_response = TrainClient.get_response

    def with_fields(
        self: object, dialect: object, body: dict[str, Any], sampling: SamplingConfig, **more: object
    ) -> object:
        fields = {name: value for name, value in body.items() if name not in RENDERED}
        return get_response(self, dialect, body, sampling.model_copy(update={FIELDS: fields}), **more)

    TrainClient.get_response = with_fields


def _own_heldout(config: TasksetConfig) -> dict[str, str]:
    """Return the option that selects the taskset's evaluation set, if it lists one and is not set to one already."""
    for name in ("split", "dataset_split"):
        if (field := type(config).model_fields.get(name)) and getattr(config, name) not in HELDOUT_SPLITS:
            for split in HELDOUT_SPLITS:
                if split in get_args(field.annotation):
                    return {name: split}
    return {}
