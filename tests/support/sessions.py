"""A producer's session between a scripted engine and a scripted allocator."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import trio

from gvm_stream.common.processes.event_loop import leaf_error
from gvm_stream.config import (
    Config,
    DataSection,
    EvalSection,
    LearnerSection,
    ModelSection,
    ProducerSection,
    SamplingSection,
    VerifierSection,
)
from gvm_stream.errors import GvmStreamError
from gvm_stream.producers.engine_thread import Event, run_engine
from gvm_stream.producers.main import relayed
from gvm_stream.producers.session import Session
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.metrics.health import Health
from gvm_stream.stream.protocol import messages as m
from gvm_stream.stream.protocol.link import open_link
from gvm_stream.stream.protocol.rollout_check import open_rollouts
from gvm_stream.stream.weights.checksums import checksum
from gvm_stream.stream.weights.source import weights_source
from gvm_stream.verify.pool import VerifierPool
from tests.support.doubles import (
    ScriptedAllocator,
    ScriptedEngine,
    local_stream,
    scripted_allocator,
    text_tokens,
)
from tests.support.plain import plain_settings

SLOTS, MAX_TOKENS = 4, 12
FOR_EVER = 10_000_000


@dataclass
class Stage:
    allocator: ScriptedAllocator
    engine: ScriptedEngine
    leave: trio.Event
    folder: Path
    metrics: Metrics = field(default_factory=lambda: Metrics("producer"))
    health: Health = field(default_factory=lambda: Health(10.0))
    result: str | GvmStreamError = "still running"
    ended: trio.Event = field(default_factory=trio.Event)

    def weights(self, version: int, *, there: bool = True, canary: float | None = None) -> m.WeightsInfo:
        """`canary`: what every token of the canary must score; None: there is none."""
        path = self.folder / f"v{version}"
        path.write_bytes(b"weights %d" % version)
        info = m.WeightsInfo(
            version=version,
            path=str(path),
            size=path.stat().st_size,
            checksum=checksum(path),
            address="",
            canary=None if canary is None else expected_scores(canary),
        )
        if not there:
            path.unlink()
        return info

    async def join(self, weights: m.WeightsInfo | None) -> None:
        assert isinstance(await self.allocator.receive(), m.Hello)
        self.allocator.say(m.Welcome(run="r", next_step=0, settled=0, weights=weights))

    async def asked(self, version: int) -> None:
        """Wait until the session has asked for work: enough of it to fill its slots."""
        ask = await self.allocator.receive()
        assert isinstance(ask, m.Ask)
        assert ask.slots >= SLOTS
        assert ask.version == version

    async def running(self, count: int) -> None:
        """Wait until so many orders are in the engine, and at least one has tokens."""
        running: dict[int, int] = {}
        while len(running) < count or not any(running.values()):
            message = await self.allocator.receive_any()
            running = message.running if isinstance(message, m.Heartbeat) else {}

    async def answer_heartbeats(self) -> None:
        while True:
            await self.allocator.receive_any()
            self.allocator.answer(m.Alive())

    async def rollouts(self, count: int) -> dict[int, m.Rollout]:
        """The next `count` rollouts by work, received; no work comes twice."""
        found: dict[int, m.Rollout] = {}
        while len(found) < count:
            message = await self.allocator.receive()
            assert isinstance(message, m.RolloutReport), message
            self.allocator.say(m.Received(seq=message.seq))
            for rollout in message.rollouts:
                assert rollout.rollout_id not in found
                assert open_rollouts([rollout])[0][1] == ""
                found[rollout.rollout_id] = rollout
        return found


def expected_scores(logprob: float) -> m.Canary:
    return m.Canary(tokens=np.arange(5, dtype="<i4").tobytes(), logprobs=np.full(4, logprob, "<f4").tobytes())


def order(work: int, prompt: str | int, answer: str = "", attempt: int = 0) -> m.WorkOrder:
    tokens = text_tokens(prompt) if isinstance(prompt, str) else np.array([prompt], "<i4").tobytes()
    return m.WorkOrder(rollout_id=work, attempt=attempt, prompt="train-1", prompt_tokens=tokens, answer=answer)


@asynccontextmanager
async def staged(
    folder: Path,
    *,
    heartbeat_s: float = 0.05,
    silence_s: float = 10,
    progress_s: float = 30,
    limit_s: float = 8,
    max_tokens: int = MAX_TOKENS,
    verifier: VerifierSection = VerifierSection(),  # noqa: B008 (frozen)
    learner: LearnerSection = plain_settings(LearnerSection),  # noqa: B008 (frozen)
    evaluation: EvalSection = plain_settings(EvalSection),  # noqa: B008 (frozen)
) -> AsyncIterator[Stage]:
    """A session beside the block; the block ends when the session has."""
    config = plain_settings(
        Config,
        model=ModelSection(path="m"),
        eval=evaluation,
        data=DataSection(train="t"),
        stream=local_stream(heartbeat_s=heartbeat_s, silence_s=max(silence_s, 3 * heartbeat_s), progress_s=progress_s),
        sampling=SamplingSection(max_tokens=max_tokens),
        producer=plain_settings(ProducerSection, slots=SLOTS),
        verifier=verifier,
        learner=learner,
    )
    engine, leave = ScriptedEngine(), trio.Event()
    async with scripted_allocator(config.stream) as allocator, trio.open_nursery() as nursery:
        stage = Stage(allocator, engine, leave, folder)
        nursery.start_soon(play, config, stage)
        with trio.fail_after(limit_s):
            yield stage
            await stage.ended.wait()


async def play(config: Config, stage: Stage) -> None:
    to_session, events = trio.open_memory_channel[Event](math.inf)
    try:
        async with (
            open_link(config.stream, role="producer", name="p", shared_config={}, timeout_s=10) as link,
            trio.open_nursery() as nursery,
            weights_source(config, "p") as weights,
            VerifierPool(config.verifier) as pool,
            run_engine(lambda: stage.engine, to_session) as thread,
            relayed(config, thread, events, pool, decode) as (relay, relayed_events),
        ):
            nursery.start_soon(link.beat)
            session = Session(config, link, relay, relayed_events, pool, weights, decode, stage.metrics, stage.health)
            stage.result = await session.run(stage.leave)
            nursery.cancel_scope.cancel()
    except BaseExceptionGroup as group:
        error = leaf_error(group)
        if error is None:
            raise
        stage.result = error
    stage.ended.set()


def decode(tokens: object) -> str:
    assert isinstance(tokens, list)
    return "".join(map(chr, tokens))
