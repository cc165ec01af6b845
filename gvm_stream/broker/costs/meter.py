"""Measures what prompts, tokens and verdicts cost, and which side sets the pace of the run.

Producers report their working time in heartbeats, and the learner with every batch. The sums decay, so they follow
responses that grow and producers that come or go. Only the result is journaled.

A batch during which a producer's reward was out of order is not measured.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence

import msgspec
import numpy as np

from gvm_stream.allocator.costs import Costs
from gvm_stream.allocator.online import OnlineAllocator
from gvm_stream.allocator.types import ClosedGroup, Disposition
from gvm_stream.stream.protocol.messages import EpisodeTime, Heartbeat, StepDone, StepStats

MEMORY_BATCHES, MEMORY_S = 8, 10.0
"""The sums decay to 1/e within this many batches, or seconds if that is longer."""
SHARPNESS = 4
"""Exponent of a side's working time in its share of the pace. Batches vary, so the side that is less
busy on average delays some of them, too."""
IDLE_LEARNER = 0.7
"""Working time of the learner, over that of the busiest side, up to which it would only wait if it did less."""
BATCHES_AFTER_OUTAGE = 2
"""Number of batches that are not measured after an outage: the one that waited, and the next, during which producers
may still report the time of the verdicts that waited."""


class MeasuredCosts(msgspec.Struct, frozen=True, kw_only=True):
    """Seconds of one engine, one verifier worker or the learner, and what they mean for the run."""

    prompt_token: float
    generated_token: float
    verdict: float
    trained_token: float
    pace: dict[str, float]
    """Shares of `generation`, `verification` and `training` in setting the pace. They add up to 1."""
    delays: Costs
    """The costs of each side, divided by its number of engines or workers, times its share of the pace."""
    batch_seconds: dict[str, float] = {}
    """Working time of each side for a batch. `episodes` is the time that an engine idles for them."""
    computed_share: float = 1.0
    """Share of the generated tokens that engines have computed. `generated_token` is the mean over all."""
    episode: float = 0.0
    """Time for which an episode waits for its agent, tools or environment. Waits overlap, so only the time that an
    engine idles for them is among the `delays`, where it adds to that of a verdict."""
    totals: Costs | None = None
    """The costs by which the adaptive rule subsamples. Sampling counts in full, since it may share a device with
    training, and its own is paid for while it waits. Training counts unless the learner has time to spare."""


class CostMeter:
    def __init__(self, *, overlap: bool, prompt_token_cost: float) -> None:
        """`overlap` says whether sampling and training run at the same time. `prompt_token_cost` is the cost of a
        prompt token in generated ones, for engines that do not tell them apart."""
        self._overlap, self._prompt_token_cost = overlap, prompt_token_cost
        self._totals: dict[str, dict[str, float]] = {}
        """The last report of each producer."""
        self._sums: dict[str, float] = defaultdict(float)
        self._busy: dict[str, float] = defaultdict(float)
        """Working time of each side since the first batch, before which only producers work."""
        self._workers: dict[str, int] = {}
        """Number of verifier workers of each producer that has reported lately."""
        self._committed_at: float | None = None
        self._new_sums: dict[str, float] = defaultdict(float)
        self._new_busy: dict[str, float] = defaultdict(float)
        """Working times that producers have reported since the last batch, like `_new_sums`."""
        self._in_outage: set[str] = set()
        self._batches_to_skip = 0

    def observe_heartbeat(self, producer: str, heartbeat: Heartbeat) -> None:
        if heartbeat.outage:
            self._in_outage.add(producer)
            self._batches_to_skip = BATCHES_AFTER_OUTAGE
        else:
            self._in_outage.discard(producer)
        if not (heartbeat.engine and heartbeat.verifier):
            return
        totals = msgspec.structs.asdict(heartbeat.engine) | msgspec.structs.asdict(heartbeat.episodes or EpisodeTime())
        totals |= {"verify_seconds": heartbeat.verifier.seconds, "verdicts": heartbeat.verifier.verdicts}
        before = self._totals.get(producer, totals)
        new = {name: total - before[name] for name, total in totals.items()}
        if not all(0 <= value < 1e12 for value in (*totals.values(), *new.values())) or heartbeat.verifier.workers < 1:
            return
        self._totals[producer], self._workers[producer] = totals, heartbeat.verifier.workers
        _add(self._new_sums, new)
        if self._committed_at is not None:
            engine = new["prefill_seconds"] + new["decode_seconds"] + new["update_seconds"]
            generation, verification = engine / len(self._workers), new["verify_seconds"] / sum(self._workers.values())
            _add(self._new_busy, {"generation": generation, "verification": verification})
            _add(self._new_busy, {"episodes": new["idle_seconds"] / len(self._workers)})
            _add(self._new_busy, {"updates": new["update_seconds"] / len(self._workers)})

    def forget(self, producer: str) -> None:
        self._totals.pop(producer, None)
        self._workers.pop(producer, None)
        self._in_outage.discard(producer)

    def committed(
        self, stats: StepStats, unshared_tokens: int, seconds: float, failures: Sequence[bool] = ()
    ) -> MeasuredCosts | None:
        """Count a batch. `unshared_tokens` and `failures` are from `trained_work`, and `seconds` is the time of the
        run. Return None while costs are not known, and for a batch that is not measured."""
        before, self._committed_at = self._committed_at, seconds
        new_sums, self._new_sums = self._new_sums, defaultdict(float)
        new_busy, self._new_busy = self._new_busy, defaultdict(float)
        if self._batches_to_skip:
            if not self._in_outage:
                self._batches_to_skip -= 1
            return None
        _add(self._sums, new_sums | {"failures": len(failures), "trained_failures": sum(failures)})
        _add(self._busy, new_busy)
        if before is not None and 0 <= stats.pass_seconds < math.inf and 0 <= stats.wait_seconds < math.inf:
            keep = math.exp(-min(1 / MEMORY_BATCHES, (seconds - before) / MEMORY_S))
            for sums in (self._sums, self._busy):
                for name in sums:
                    sums[name] *= keep
            # Computed tokens beyond the unshared ones are taken for the prompts' common prefix, a cost of the batch.
            # Responses with equal beginnings are computed once, which lowers that cost first, then that of a token.
            own = min(unshared_tokens / max(stats.computed_tokens, 1), 1.0) * stats.pass_seconds
            working = max(seconds - before - stats.wait_seconds, own)
            _add(self._sums, {"trained_seconds": own, "trained_tokens": unshared_tokens})
            _add(self._busy, {"training": working, "steps": working - own, "batches": 1})
        return self._costs() if self._workers and self._sums["decode_seconds"] and self._busy["batches"] else None

    def _costs(self) -> MeasuredCosts:
        sums, busy, pace = self._sums, self._busy, self._pace()
        generated = sums["decode_seconds"] / max(sums["generated_tokens"], 1)
        computed = max(sums["generated_tokens"] - sums["shared_tokens"], 1) / max(sums["generated_tokens"], 1)
        prompt = self._prompt_token_cost * generated / computed
        if sums["prefilled_tokens"]:
            prompt = sums["prefill_seconds"] / sums["prefilled_tokens"]
        verdict = sums["verify_seconds"] / max(sums["verdicts"], 1)
        trained = sums["trained_seconds"] / max(sums["trained_tokens"], 1)
        episodes = max(sums["episodes"], 1)

        def weighted(generation: float, verification: float, training: float) -> Costs:
            if not self._overlap:
                generation = verification = training = 1.0
            per_engine = generation / len(self._workers)
            idle = per_engine * sums["idle_seconds"] / episodes
            return Costs(
                prompt_token=per_engine * prompt,
                generated_token=max(per_engine * generated, 1e-12),
                verdict=verification * verdict / sum(self._workers.values()) + idle,
                trained_token=training * trained,
                batch=(generation * busy["updates"] + training * busy["steps"]) / busy["batches"],
                trained_failures=sums["trained_failures"] / sums["failures"] if sums["failures"] else 1.0,
            )

        learner_busy = (pace["training"] / max(pace.values())) ** (1 / SHARPNESS)
        sides = [*pace, "episodes"] if busy["episodes"] else pace
        return MeasuredCosts(
            episode=sums["wait_seconds"] / episodes,
            prompt_token=prompt,
            generated_token=generated,
            verdict=verdict,
            trained_token=trained,
            pace=pace,
            delays=weighted(**pace),
            totals=weighted(1.0, 1.0, max(learner_busy - IDLE_LEARNER, 0.0) / (1 - IDLE_LEARNER)),
            batch_seconds={side: busy[side] / busy["batches"] for side in sides},
            computed_share=computed,
        )

    def _pace(self) -> dict[str, float]:
        times = {side: self._busy[side] + 1e-9 for side in ("generation", "verification", "training")}
        times["generation"] += self._busy["episodes"]  # an engine takes turns with the episodes that it waits for
        powers = {
            side: (time / max(times.values())) ** (SHARPNESS if self._overlap else 1) for side, time in times.items()
        }
        return {side: power / sum(powers.values()) for side, power in powers.items()}


def trained_work(groups: Sequence[ClosedGroup], done: StepDone, allocator: OnlineAllocator) -> tuple[int, list[bool]]:
    """Return the number of tokens that the learner has trained on, without those that prompts share; and for each
    rollout without a positive advantage in a trained group, whether it was trained on."""
    ids = set(done.fates.get(Disposition.TRAINED, ()))
    trained = [group for group in groups if any(member.rollout_id in ids for member in group.members)]
    members = [member for group in trained for member in group.members]
    positions = np.array([allocator.prompts.position[group.prompt] for group in trained], np.int64)
    prompt_tokens = int(allocator.estimates.prompt_tokens(positions).sum())
    response_tokens = sum(member.tokens for member in members if member.rollout_id in ids)
    return prompt_tokens + response_tokens, [member.rollout_id in ids for member in members if member.coefficient <= 0]


def _add(sums: dict[str, float], more: Mapping[str, float]) -> None:
    for name, value in more.items():
        sums[name] += value
