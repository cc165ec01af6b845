"""The work of a producer between allocator and engine: it takes orders, returns verified rollouts and follows the
weights.

Its loops run in one nursery. `_read_allocator` passes orders to the engine. `_read_engine` passes responses that ended
together to `Verdicts`, which passes the rollouts to `Delivery`. `WeightUpdates` loads the weights. Every order ends as
exactly one `Rollout` message, also at shutdown.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from itertools import count

import numpy as np
import trio
from msgspec.structs import replace

from gvm_stream.allocator.types import Cancelled, Failed
from gvm_stream.common.processes import timeline
from gvm_stream.common.processes.logs import Throttle
from gvm_stream.config import Config
from gvm_stream.config.sampling import Sampling
from gvm_stream.errors import ModelError
from gvm_stream.producers.credits import Credits
from gvm_stream.producers.delivery import Delivery
from gvm_stream.producers.engine_thread import (
    Completed,
    EngineDied,
    EngineThread,
    Event,
    WeightsFailed,
    WeightsLoaded,
    WeightsWanted,
)
from gvm_stream.producers.engines.base import Completion, Request
from gvm_stream.producers.episodes import Episodes
from gvm_stream.producers.extra_requests import WithExtraRequests
from gvm_stream.producers.relay import Relay
from gvm_stream.producers.verdicts import Decode, Verdicts
from gvm_stream.producers.weight_updates import WeightUpdates
from gvm_stream.producers.whole_groups import OpenGroups
from gvm_stream.sample import SampleKind, is_evaluation
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.metrics.health import PATIENCE_S, Health
from gvm_stream.stream.protocol import messages as m
from gvm_stream.stream.protocol.image_client import with_local_images
from gvm_stream.stream.protocol.link import Link
from gvm_stream.stream.weights.source import AnnouncedFile, WeightsSource
from gvm_stream.verify.pool import VerifierPool
from gvm_stream.verify.verdict import VerifyItem

log = logging.getLogger(__name__)

EPISODE_LOOKS = 8
"""Number of times in a heartbeat that the slots of waiting episodes are offered again."""
WAIT_LABELS = {"work": "work", "verdicts": "verdicts", "the reward": "reward"}
"""The waits of a producer that takes part in the run, with their labels in the metrics."""


class Session:
    def __init__(
        self,
        config: Config,
        link: Link,
        engine: EngineThread | Relay,
        events: trio.MemoryReceiveChannel[Event],
        pool: VerifierPool,
        weights: WeightsSource | AnnouncedFile,
        decode: Decode,
        metrics: Metrics,
        health: Health,
    ) -> None:
        self._config, self._link, self._engine, self._events = config, link, engine, events
        self._pool, self._metrics, self._health = pool, metrics, health
        self._requests: dict[int, Request] = {}
        """Requests in the engine, by rollout id."""
        self._next: dict[int, m.WorkOrder] = {}
        """Work items whose rollout id is still in the engine with an earlier attempt, which the allocator has given up
        as lost."""
        self._delivery = Delivery(link, config.stream.silence_s / 3)
        self._credits = Credits.of(config)
        self._groups = OpenGroups()
        self._comparing: tuple[str, ...] = ()
        self._verdicts = Verdicts(
            config, pool, decode, metrics, self._delivery, version=lambda: self._updates.version, returned=self._ended
        )
        pool.outages.has_worked = link.welcome.settled > 0
        pool.errors.more_to_come = lambda: bool(self._requests)
        self._told_version: int | None = None
        self._told_slots: int | None = None
        self._updates: WeightUpdates = WeightUpdates(
            config,
            engine,
            weights,
            metrics,
            ready=self._begin,
            loaded=lambda version: self._tell(m.Loaded(version=version)),
            quarantine=self._quarantine,
        )
        self._updates.want(link.welcome.weights)
        self._quarantined = ""
        """Why the producer takes no work because of its weights; empty if it does."""
        self._invalidated: dict[int, tuple[int, str]] = {}
        """Rollout id -> (version, reason) for work that must not contain tokens of this version, because its weights
        were wrong."""
        self._leaving = ""
        """Why the producer leaves and returns its work; empty while it stays."""
        self._shown_tokens = 0
        self._progress = Throttle()
        self._began_at = trio.current_time()
        metrics.set("gvm_engine_cache_recomputed", config.producer.kv_policy == "recompute")
        link.heartbeat, link.in_flight = self._heartbeat, lambda: dict(self._delivery.in_flight)

    async def run(self, leave: trio.Event) -> str:
        """Work until the allocator stops the run or `leave` is set, and return the reason. By then all work has been
        returned and the allocator has got a `Goodbye`, unless an error ends the session."""
        timeline.end(timeline.MAIN)  # of the start
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._read_engine, nursery)
            nursery.start_soon(self._updates.run)
            nursery.start_soon(self._adjust_credits)
            nursery.start_soon(self._delivery.run)
            nursery.start_soon(self._read_allocator, nursery)
            nursery.start_soon(self._leave_on_request, leave, nursery)
        return self._leaving

    # --- loops ---

    async def _read_allocator(self, nursery: trio.Nursery) -> None:
        """Act on the allocator's messages. This continues while the session ends, because the allocator must still
        confirm the returned work."""
        while True:
            message = await self._link.receive()
            match message:
                case m.Work():
                    self._comparing = message.comparing
                    self._groups.begin(message.orders)
                    self._submit(message.orders)
                case m.Cancel():
                    self._engine.abort([rollout_id for rollout_id in message.works if rollout_id in self._requests])
                    self._verdicts.release(message.works)
                case m.Received():
                    self._delivery.received(message.seq)
                case m.Welcome():
                    await self._rejoin(message)
                case m.NewWeights():
                    self._updates.want(message.weights)
                case m.Stop():
                    self._release_all(message.reason, Cancelled, nursery)
                case _:
                    log.warning("the allocator sent %s, which is not for a producer", type(message).__name__)

    async def _read_engine(self, verdicts: trio.Nursery) -> None:
        async for event in self._events:
            match event:
                case Completed(completions):
                    ended = [(self._requests.pop(c.id), c) for c in completions]
                    verdicts.start_soon(self._verify, [pair for pair in ended if pair[0] not in self._groups])
                    for pair in ended:
                        if pair[0] in self._groups and (group := self._groups.end(*pair)):
                            verdicts.start_soon(self._verify_group, group)
                    self._start([self._next.pop(c.id) for c in completions if c.id in self._next])
                case WeightsLoaded() | WeightsFailed():
                    await self._updates.take(event)
                case WeightsWanted():
                    self._updates.load_again()
                case EngineDied(error):
                    await self._engine_died(error)

    async def _verify(self, finished: list[tuple[Request, Completion]]) -> None:
        judged = []
        for request, completion in finished:
            if self._is_unusable(request, completion):
                self._delivery.put(self._ended(request, completion))
            elif completion.verdict is not None:
                self._verdicts.report([(request, completion)], [completion.verdict])
            else:
                judged.append((request, completion))
        if judged:
            await self._verdicts.each(judged)

    async def _verify_group(self, group: list[tuple[Request, Completion]]) -> None:
        """Judge and report a group as a whole. If one of its responses has not come to its end, all share its fate."""
        if broken := [self._ended(*pair).outcome for pair in group if self._is_unusable(*pair)]:
            ended = [self._ended(*pair) for pair in group]
            self._delivery.put(*[replace(one, outcome=replace(broken[0], tokens=one.outcome.tokens)) for one in ended])
        else:
            await self._verdicts.together(group, self._comparing)

    async def _adjust_credits(self) -> None:
        """Ask for as much work as the engine can keep running, and adjust this number at every heartbeat."""
        credits, looks = self._credits, EPISODE_LOOKS if isinstance(self._engine, Episodes) else 1
        for look in count(1):
            await trio.sleep(self._config.stream.heartbeat_s / looks)
            outside, judged = (
                self._engine.outside + len(self._groups.held) + self._pool.outages.held,
                min(len(self._verdicts.pending), self._pool.concurrency),
            )
            if credits.follow(outside, judged) if look % looks else credits.look(self._engine.load, outside, judged):
                await self._ask()

    async def _leave_on_request(self, leave: trio.Event, nursery: trio.Nursery) -> None:
        await leave.wait()
        if not self._leaving:  # ask for nothing first, or returned work comes back at once and uses up its attempts
            await self._tell(m.Ask(slots=0, version=self._updates.version))
        self._release_all("producer leaves", Failed, nursery)

    # --- steps of the loops ---

    def _submit(self, orders: Sequence[m.WorkOrder]) -> None:
        self._delivery.take(orders)
        again = {order.rollout_id: order for order in orders if order.rollout_id in self._requests}
        self._next |= again
        self._verdicts.release(order.rollout_id for order in orders)  # earlier attempts
        self._engine.abort(list(again))
        self._start([order for order in orders if order.rollout_id not in again])

    def _start(self, orders: Sequence[m.WorkOrder]) -> None:
        if not orders:
            return
        now = trio.current_time()
        config, requests = self._config, []
        training, evaluation = config.sampling.effective, config.eval_sampling
        for order in orders:
            kind = SampleKind.EVALUATION if is_evaluation(order.rollout_id) else SampleKind.TRAINING
            sampling = evaluation if kind is SampleKind.EVALUATION else training
            sampling = Sampling(0.0, sampling.max_tokens) if order.greedy else sampling
            judged = VerifyItem(
                answer=order.answer,
                response="",
                kind=order.verifier,
                prompt=order.prompt,
                max_tokens=sampling.max_tokens,
                question=order.question,
                columns=with_local_images(config, order.columns, order.prompt_tokens),
                step=order.step if order.steps else self._updates.version,
                max_steps=order.steps or config.run.steps,
                epoch=order.epoch,
            )
            requests.append(
                Request(
                    id=order.rollout_id,
                    prompt_tokens=np.frombuffer(order.prompt_tokens, "<i4"),
                    max_tokens=sampling.max_tokens,
                    temperature=sampling.temperature,
                    judged=judged,
                    top_p=sampling.top_p,
                    top_k=sampling.top_k,
                    min_p=sampling.min_p,
                    stop=config.sampling.stops,
                    keep_prompt=order.rounds,
                    kind=kind,
                    attempt=order.attempt,
                    submitted_at=now,
                )
            )
        self._requests.update((request.id, request) for request in requests)
        self._engine.submit(requests)
        if self._leaving or self._quarantined:  # these orders were sent before the allocator knew
            self._engine.abort([request.id for request in requests])

    async def _begin(self) -> None:
        self._quarantined = ""
        await self._ask()

    async def _ask(self) -> None:
        if not (self._leaving or self._quarantined) and self._updates.version >= 0:
            await self._tell(m.Ask(slots=self._credits.orders, version=self._updates.version))

    async def _tell(self, message: m.Ask | m.Loaded) -> None:
        """Send a message whose values the heartbeats repeat, in case it is lost."""
        self._told_version = message.version
        if isinstance(message, m.Ask):
            self._told_slots = message.slots
        await self._link.send(message)

    async def _quarantine(self, version: int, reason: str) -> None:
        """Return the running work and take no more. The running work may have tokens that were sampled with the wrong
        weights."""
        self._quarantined = reason
        self._invalidated.update((rollout_id, (version, reason)) for rollout_id in self._requests)
        self._engine.abort(list(self._requests))
        await self._tell(m.Ask(slots=0, version=version))

    async def _rejoin(self, welcome: m.Welcome) -> None:
        """Send again what the allocator may not have, after it was restarted or had taken this producer for
        dead."""
        await self._delivery.resend()
        self._updates.want(welcome.weights)
        await self._ask()

    def _release_all(self, reason: str, end: type[Cancelled] | type[Failed], nursery: trio.Nursery) -> None:
        """End everything in flight as `end`, and then the session. Only the first call has an effect."""
        if not self._leaving:
            self._leaving, self._end = reason, end
            self._engine.abort(list(self._requests))
            self._verdicts.close()
            nursery.start_soon(self._say_goodbye, nursery.cancel_scope)

    async def _say_goodbye(self, scope: trio.CancelScope) -> None:
        """Wait until the returned work has been confirmed, say goodbye and end the session."""
        with trio.move_on_after(self._config.stream.silence_s) as timeout:
            await self._delivery.wait_until_empty()
        if timeout.cancelled_caught:
            left = len(self._delivery.in_flight)
            log.warning("the allocator has not said that it has %d rollouts; they count as lost", left)
        await self._link.send(m.Goodbye(reason=self._leaving, generated_tokens=self._engine.generated_tokens))
        scope.cancel()

    async def _engine_died(self, error: Exception) -> None:
        """Return the work that the engine had, then raise the engine's own error."""
        reason = str(error) if isinstance(error, ModelError) else f"the engine died: {error}"
        lost = [(request, self._tokens_of(request.id)) for request in self._requests.values()]
        held = self._groups.held | self._verdicts.pending
        lost += [(request, completion.sampled.size) for request, completion in held.values()]
        lost.sort(key=lambda pair: abs(pair[0].id))  # the members of a group follow each other
        await self._delivery.send(
            [
                m.Rollout(rollout_id=one.id, attempt=one.attempt, outcome=Failed(reason=reason, tokens=n))
                for one, n in lost
            ]
        )
        raise ModelError(reason) from error

    def _ended(self, request: Request, completion: Completion) -> m.Rollout:
        """Return the rollout for a request that was aborted or that the engine could not complete."""
        tokens = completion.sampled.size
        outcome: Cancelled | Failed
        if completion.finish == "error":
            outcome = Failed(reason=completion.error, tokens=tokens)
        elif invalidated := self._invalidated.pop(request.id, None):
            outcome = Failed(reason=invalidated[1], tokens=tokens)
        elif self._leaving:
            outcome = self._end(reason=self._leaving, tokens=tokens)
        elif self._quarantined:
            outcome = Failed(reason=self._quarantined, tokens=tokens)
        else:
            outcome = Cancelled(reason="cancelled by the allocator", tokens=tokens)
        return m.Rollout(
            rollout_id=request.id, attempt=request.attempt, outcome=outcome, extra_tokens=completion.extra_tokens
        )

    def _is_unusable(self, request: Request, completion: Completion) -> bool:
        return completion.finish not in ("stop", "length") or self._is_invalidated(request, completion)

    def _is_invalidated(self, request: Request, completion: Completion) -> bool:
        """Return True if the request was running when wrong weights were loaded, and has tokens that were sampled with
        them."""
        if request.id not in self._invalidated:
            return False
        version, _ = self._invalidated[request.id]
        if any(version == found for found, _, _ in completion.spans):
            return True
        del self._invalidated[request.id]
        return False

    def _heartbeat(self) -> m.Heartbeat:
        generated, advancing = self._engine.generated_tokens, self._engine.advancing()
        if generated > self._shown_tokens or advancing:
            self._metrics.progress()
        self._metrics.total("gvm_engine_tokens", generated)
        self._shown_tokens = generated
        load, work = self._engine.load, self._engine.time
        self._metrics.total("gvm_engine_computed_tokens", work.generated_tokens - work.shared_tokens)
        self._metrics.set("gvm_engine_running", load.running)
        self._metrics.set("gvm_engine_waiting", load.waiting)
        self._metrics.set("gvm_engine_cache_used", load.cache_used)
        self._metrics.total("gvm_engine_preemptions", load.preemptions)
        self._metrics.set("gvm_verifier_waiting", self._pool.stats.waiting)
        self._metrics.total("gvm_verifier_killed", self._pool.stats.killed)
        self._metrics.total("gvm_judge_calls", self._pool.stats.judge_calls)
        self._metrics.total("gvm_judge_tokens", self._pool.stats.judge_tokens)
        waiting, outage = "", self._verdicts.outage
        self._metrics.set("gvm_reward_down", bool(outage))
        if self._quarantined:
            waiting = "weights that give the learner's log-probs"
        elif self._updates.version < 0:
            waiting = "weights" if self._updates.wanted else "the learner's first weights"
        elif outage:
            waiting = "the reward"
        elif not self._delivery.in_flight:
            waiting = "work"
        elif not self._requests and self._verdicts.pending:
            waiting = "verdicts"
        reason = WAIT_LABELS.get(waiting, "weights")
        self._health.waiting_for = waiting if reason == "weights" else ""
        if waiting:
            self._metrics.count("gvm_producer_wait_seconds", self._config.stream.heartbeat_s, label=reason)
        if not self._leaving and self._progress.due():
            doing = f"waits for {waiting}" if waiting else f"{len(self._requests)} rollouts running"
            log.info("%s tokens sampled, %s", f"{generated:,}", doing)
        tokens = self._engine.progress
        loading_since = self._began_at if waiting == "weights" else self._updates.loading_since
        return m.Heartbeat(
            waiting_for=waiting,
            busy=trio.current_time() - loading_since < PATIENCE_S,
            running={rollout_id: tokens.get(rollout_id, 0) for rollout_id in self._delivery.in_flight},
            engine=self._engine.time,
            episodes=self._engine.timer.totals() if isinstance(self._engine, Episodes) else None,
            comparing=self._verdicts.comparisons.found,
            verifier=self._verdicts.time(),
            advancing=tuple(advancing | self._awaiting_verdicts()),
            outage=outage,
            version=self._told_version,
            slots=self._told_slots,
        )

    def _awaiting_verdicts(self) -> set[int]:
        relayed = self._engine.awaiting_verdicts if isinstance(self._engine, Episodes | WithExtraRequests) else set()
        return relayed | {rollout_id for rollout_id, _ in self._verdicts.pending}

    def _tokens_of(self, rollout_id: int) -> int:
        return min(self._engine.progress.get(rollout_id, 0), self._requests[rollout_id].max_tokens)
