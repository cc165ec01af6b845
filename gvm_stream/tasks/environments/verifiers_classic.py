"""Environments of `verifiers` up to 0.3: a module with a function `load_environment`."""

from __future__ import annotations

import json
import uuid
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from typing import Any

import verifiers
from verifiers.clients.renderer_client import RendererClient
from verifiers.types import ClientConfig

from gvm_stream.tasks.environments import messages as m
from gvm_stream.tasks.environments.endpoint import SPEAKER
from gvm_stream.tasks.environments.failures import reported
from gvm_stream.tasks.environments.renderers import make_renderer, renderer_of
from gvm_stream.tasks.environments.task_catalog import TaskSample, sample_tasks

MODEL_ERRORS = ("EmptyModelResponseError", "OverlongPromptError")
"""Errors of `verifiers` that are due to the response, which has its reward. All others are the environment's."""


class ClassicEnvironment:
    def __init__(self, setup: m.Setup) -> None:
        self._setup = setup
        self._env = verifiers.load_environment(setup.id, **setup.args)
        self._env.set_max_seq_len(None)  # the producer keeps to the limit
        train = self._rows(self._env.get_dataset())
        self.tasks: dict[m.Split, TaskSample] = {"train": train, "heldout": self._heldout(train)}
        self._client: RendererClient | None = None

    def shown(self, task: Mapping[str, Any]) -> m.Task:
        chat = task["prompt"] if isinstance(task["prompt"], list) else [{"role": "user", "content": task["prompt"]}]
        shown = [{"role": str(each["role"]), "content": str(each.get("content") or "")} for each in chat]
        return m.Task(messages=shown, answer=str(task.get("answer") or ""))

    def content(self, task: dict[str, Any]) -> dict[str, Any]:
        return task

    def rebuild(self, split: m.Split, data: str) -> object:
        return json.loads(data)

    @asynccontextmanager
    async def serving(self, url: str) -> AsyncIterator[None]:
        config = ClientConfig(client_type="renderer", api_base_url=url, api_key_var="GVM_STREAM_NO_KEY")
        self._client = RendererClient(config, renderer=make_renderer(*renderer_of(self._setup)))
        yield
        await self._client.close()

    async def play(self, task: dict[str, Any], joins: Callable[[str], None]) -> m.EpisodeEnded:
        speaker = uuid.uuid4().hex
        joins(speaker)
        sampling = {"extra_headers": {SPEAKER: speaker}}
        done = await self._env.run_rollout(task, self._client, self._setup.model, sampling)
        error = done.get("error")
        if error and error.get("error") not in MODEL_ERRORS:
            problem = f"{error.get('error')}: {error.get('error_chain_repr')}"
            return reported(problem)
        parts = {name: float(value) for name, value in (done.get("metrics") or {}).items()}
        return m.EpisodeEnded(rollout=0, reward=float(done["reward"]), parts=parts, scores=parts, speakers=(speaker,))

    def _heldout(self, train: TaskSample) -> TaskSample:
        """Return the tasks that `heldout_args` make or, if they make no others, the evaluation set."""
        setup, env = self._setup, self._env
        if setup.heldout_args:
            env = verifiers.load_environment(setup.id, **setup.args | setup.heldout_args)
            rows = self._rows(env.build_dataset())
            if rows.taken and rows != train:
                return rows
            own = self._rows(env.build_eval_dataset())
            return own if own.taken else rows
        return self._rows(env.build_eval_dataset())

    def _rows(self, dataset: Iterable[dict[str, Any]] | None) -> TaskSample:
        return sample_tasks(dataset or (), self._setup.size)
