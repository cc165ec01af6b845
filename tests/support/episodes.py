"""Rollouts in the environments of `environments/`."""

from __future__ import annotations

import json
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import numpy as np
import trio

from gvm_stream.config import Config
from gvm_stream.config.file import load_config
from gvm_stream.producers.engine_thread import Completed, Event, run_engine
from gvm_stream.producers.engines.base import Completion, Request
from gvm_stream.producers.episodes import Episodes
from gvm_stream.producers.main import prepare_engine
from gvm_stream.producers.tools import run_episodes
from gvm_stream.verify.verdict import VerifyItem
from tests.support import ROOT, forks
from tests.support.environments.ways import WAYS


def configured(*overrides: str) -> Config:
    folder = ROOT / "tests" / "support" / "environments"
    given = [f"--environment.folder={folder}", "--environment.id=odd_tasks", "--environment.heldout_args={}"]
    return load_config(ROOT / "examples" / "second_chance.toml", [*given, *overrides])


@asynccontextmanager
async def environments(config: Config) -> AsyncIterator[Episodes]:
    make, _ = prepare_engine(config, "test")
    send, events = trio.open_memory_channel[Event](math.inf)
    with trio.fail_after(300), forks.quick_start():
        async with run_engine(make, send) as engine, run_episodes(config, engine, events) as episodes:
            yield episodes


def request(number: int, way: str, max_tokens: int = 200) -> Request:
    task = json.dumps({"split": "train", "task": WAYS.index(way)})
    judged = VerifyItem(answer="", response="", columns=task)
    prompt = np.zeros(1, np.int32)
    return Request(id=number, prompt_tokens=prompt, max_tokens=max_tokens, temperature=1.0, judged=judged)


async def ended(episodes: Episodes, count: int) -> dict[int, Completion]:
    found: dict[int, Completion] = {}
    while len(found) < count:
        event = await episodes.events.receive()
        assert isinstance(event, Completed)
        found |= {completion.id: completion for completion in event.completions}
    return found
