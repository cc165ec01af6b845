"""The simulation of tests/support/simulation, with the real broker and credits, and with peers that take their time."""

from __future__ import annotations

import tempfile
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from benchmarks.speed.long_responses.engine import Hardware, Response, TimedEngine
from benchmarks.speed.long_responses.lengths import Lengths
from gvm_stream.allocator.types import Scored
from gvm_stream.config import ProducerSection
from gvm_stream.learner.step.batch_plan import BatchPlan
from gvm_stream.producers.credits import Credits
from gvm_stream.stream.protocol import messages as m
from gvm_stream.stream.protocol.payload import pack
from tests.support.scripted_peers import prompt_set
from tests.support.simulation.learner import Learner
from tests.support.simulation.producer import Producer, rollout_for
from tests.support.simulation.scenario import Scenario
from tests.support.simulation.world import World

PROMPTS, HELD_OUT = 16_384, 1024
TICKS = 64
"""Number of times that an engine takes orders and reports while it would generate the longest response alone."""


@dataclass(frozen=True)
class Run:
    keys: dict[str, object]
    hardware: Hardware
    lengths: Lengths
    ranks: int
    engines: int
    shared: bool = False
    """Whether learner and engine have one GPU. They get half of it each while both work."""
    min_ranks: int = 1
    """Fewest GPUs that hold the learner."""
    warm_up: int = 10
    batches: int = 28
    """Number of batches that are measured, after those of `warm_up`."""
    seed: int = 0


class Figures(NamedTuple):
    batch_s: float
    rollouts: float
    tokens_per_s: float
    """Tokens of the batches, with those whose advantage is 0."""
    trained_share: float
    learner_busy: float
    mean_lag: float
    max_lag: int
    of_division: float
    """Throughput over that of the slower side if it never waited, with full engines and free weight updates."""
    of_limit: float
    """The same for the best division of the GPUs that holds the learner."""


class TrainedBatch(NamedTuple):
    at: float
    lengths: list[int]
    trained: list[int]
    lags: tuple[int, ...]


class TimedProducer(Producer):
    def __init__(self, world: TimedWorld, name: str) -> None:
        super().__init__(world, name)
        self.engine = TimedEngine(world.timed.hardware, self.config.producer.slots, self.config.producer.kv_policy)
        self._credits = Credits.of(self.config)
        self.slots, self._update_s, self._paused_s = self._credits.orders, 0.0, 0.0
        self.after(world.tick_s, self._tick)

    def heartbeat(self) -> dict[str, object]:
        work = {"decode_seconds": self.engine.busy_s, "update_seconds": self._update_s}
        work["generated_tokens"] = self.engine.generated // self.world.timed.lengths.unit
        return super().heartbeat() | {"engine": work, "verifier": {"workers": 1}}

    def loading_seconds(self) -> float:
        seconds = self.engine.update(self.wanted)
        self._update_s, self._paused_s = self._update_s + seconds, self._paused_s + seconds
        return seconds

    def _begin(self, orders: tuple[m.WorkOrder, ...]) -> None:
        for order in orders:
            self.jobs[order.rollout_id], self.in_flight[order.rollout_id] = [order], order.attempt
            drawn = self.world.timed.lengths.draw(int(order.prompt.rpartition("-")[2]), self.rng)
            self.engine.waiting.append(Response(order, *drawn))

    def _tick(self) -> None:
        world = self.world
        paused = min(self._paused_s, world.tick_s)
        self._paused_s -= paused
        halved = world.timed.shared and world.peers["learner"].left_s > 0
        ended = self.engine.run((world.tick_s - paused) / (1 + halved))
        self._report([self._scored(one) for one in ended if one.request.rollout_id in self.jobs])
        if self._credits.look(self.engine.load()):
            self.slots = self._credits.orders
            self._ask()
        self.after(world.tick_s, self._tick)

    def _scored(self, response: Response) -> m.Rollout:
        order, tokens = response.request, response.length // self.world.timed.lengths.unit
        if order.rollout_id < 0:
            self.world.evaluated.append((self.world.now, response.length))
        verdict = {"reward": float(response.success), "success": response.success, "seconds": 1.0}
        outcome = Scored(tokens=tokens, oldest_version=response.version, **verdict)
        ids = abs(order.rollout_id).to_bytes(4, "little") * tokens
        payload = pack(ids, bytes(4 * tokens), ((response.version, 0, tokens),), truncated=False)
        return rollout_for(order, outcome, payload=payload)


class TimedLearner(Learner):
    left_s = waiting_share = 0.0

    def copying(self) -> list[float]:
        return [self.world.timed.hardware.blocking_s]

    def about(self, mean_s: float) -> float:
        return mean_s

    def training(self, batch: m.Batch, plan: BatchPlan):  # noqa: ANN201 (a part of the learner's script)
        world, run = self.world, self.world.timed
        lengths = [len(one.tokens) // 4 * run.lengths.unit for group in batch.groups for one in group.rollouts]
        trained = [row.num_loss_tokens * run.lengths.unit for row in plan.rows]
        self.left_s = run.hardware.training_seconds(trained) / run.ranks
        while self.left_s > 0:
            part = min(self.left_s, world.tick_s) if run.shared else self.left_s
            yield part * (1 + bool(run.shared and world.producers[0].engine.running))
            self.left_s -= part
        world.batches.append(TrainedBatch(world.now, lengths, trained, plan.lags))


class TimedWorld(World):
    producer_class, learner_class = TimedProducer, TimedLearner

    def __init__(self, run: Run, folder: Path) -> None:
        self.timed, self.tick_s = run, run.lengths.cap * run.hardware.step / TICKS
        self.batches: list[TrainedBatch] = []
        self.evaluated: list[tuple[float, int]] = []
        keys = run.keys | {"run.seed": run.seed, "run.steps": 1000}
        keys |= {"sampling.max_tokens": run.lengths.cap // run.lengths.unit, "stream.heartbeat_s": 32 * self.tick_s}
        keys |= {"stream.silence_s": 200 * self.tick_s, "stream.progress_s": 1e4 * self.tick_s}
        scenario = Scenario(run.seed, keys, producers=run.engines, publish_s=run.hardware.publish_s)
        super().__init__(scenario, folder, prompt_set(PROMPTS, HELD_OUT))


def simulate(run: Run) -> Figures:
    with tempfile.TemporaryDirectory() as folder:
        world = TimedWorld(run, Path(folder))
        while len(world.batches) < run.warm_up + run.batches:
            world.next_event()
    batches = world.batches[run.warm_up :]
    seconds = batches[-1].at - world.batches[run.warm_up - 1].at
    lengths, trained, lags = ([one for batch in batches for one in batch[field]] for field in (1, 2, 3))
    evaluated = [length for at, length in world.evaluated if at > batches[-1].at - seconds]
    training = run.hardware.training_seconds(trained)
    sampling = run.hardware.sampling_seconds(lengths + evaluated, ProducerSection().slots)
    gpus = run.ranks + run.engines
    limits = {
        n: training + sampling if run.shared else max(training / n, sampling / (gpus - n))
        for n in range(run.min_ranks, gpus)
    }
    return Figures(
        batch_s=seconds / len(batches),
        rollouts=len(lengths) / len(batches),
        tokens_per_s=sum(lengths) / seconds,
        trained_share=sum(trained) / sum(lengths),
        learner_busy=training / run.ranks / seconds,
        mean_lag=fmean(lags),
        max_lag=max(lags),
        of_division=limits[run.ranks] / seconds,
        of_limit=min(limits.values()) / seconds,
    )
