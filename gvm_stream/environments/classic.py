"""Environments of `verifiers` up to 0.3: a module with a function `load_environment`."""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from itertools import islice
from typing import Any

import verifiers
from verifiers.clients.renderer_client import RendererClient
from verifiers.types import ClientConfig

from gvm_stream.environments import messages as m
from gvm_stream.environments.endpoint import SPEAKER
from gvm_stream.environments.renderers import make_renderer, renderer_of

MODEL_ERRORS = ("EmptyModelResponseError", "OverlongPromptError")
"""Errors of `verifiers` that say something about the response, which has its reward. All others are faults of the
environment."""


class ClassicEnvironment:
    def __init__(self, setup: m.Setup) -> None:
        self._setup = setup
        self._env = verifiers.load_environment(setup.id, **setup.args)
        self._env.set_max_seq_len(None)  # the producer keeps to the limit
        self._rows: dict[m.Split, list[dict[str, Any]]] = {
            "train": list(islice(self._env.get_dataset(), setup.size)),
            "heldout": [],
        }
        if setup.heldout_args:
            heldout = verifiers.load_environment(setup.id, **setup.args, **setup.heldout_args)
            self._rows["heldout"] = list(islice(heldout.get_dataset(), setup.size))
        elif self._env.eval_dataset is not None:
            self._rows["heldout"] = list(islice(self._env.get_eval_dataset(), setup.size))
        self._client: RendererClient | None = None

    def tasks(self) -> m.Tasks:
        return m.Tasks(train=list(map(_shown, self._rows["train"])), heldout=list(map(_shown, self._rows["heldout"])))

    @asynccontextmanager
    async def serving(self, url: str) -> AsyncIterator[None]:
        config = ClientConfig(client_type="renderer", api_base_url=url, api_key_var="GVM_STREAM_NO_KEY")
        self._client = RendererClient(config, renderer=make_renderer(*renderer_of(self._setup)))
        yield
        await self._client.close()

    async def play(self, split: m.Split, task: int, joins: Callable[[str], None]) -> m.Ended:
        speaker = uuid.uuid4().hex
        joins(speaker)
        sampling = {"extra_headers": {SPEAKER: speaker}}
        done = await self._env.run_rollout(self._rows[split][task], self._client, self._setup.model, sampling)
        error = done.get("error")
        if error and error.get("error") not in MODEL_ERRORS:
            return m.Ended(
                rollout=0, problem=" ".join(f"{error.get('error')}: {error.get('error_chain_repr')}".split())
            )
        parts = {name: float(value) for name, value in (done.get("metrics") or {}).items()}
        return m.Ended(rollout=0, reward=float(done["reward"]), parts=parts, speakers=(speaker,))


def _shown(row: Mapping[str, Any]) -> m.Task:
    chat: Iterable[Any] = (
        row["prompt"] if isinstance(row["prompt"], list) else [{"role": "user", "content": row["prompt"]}]
    )
    shown = [{"role": str(each["role"]), "content": str(each.get("content") or "")} for each in chat]
    return m.Task(messages=shown, answer=str(row.get("answer") or ""))
