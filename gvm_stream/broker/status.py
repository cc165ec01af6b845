"""Builds the status, the metrics and the report of a run from the broker's state."""

from __future__ import annotations

import math
from pathlib import Path
from typing import cast

import msgspec
import numpy as np

from gvm_stream.allocator.budget import AnyBudget, Rollouts, Tokens
from gvm_stream.allocator.monitoring.census import Census, counted
from gvm_stream.allocator.monitoring.gain import Gain
from gvm_stream.allocator.online import OnlineAllocator
from gvm_stream.allocator.types import Disposition
from gvm_stream.broker.contents import prompt_checksums
from gvm_stream.broker.fingerprints.run import stored_models
from gvm_stream.broker.history.categories import MAX_EXPORTED
from gvm_stream.broker.history.report import build_report, environment
from gvm_stream.broker.history.variance import shown_figures
from gvm_stream.broker.parts import BrokerParts
from gvm_stream.broker.stopping.run_length import spent
from gvm_stream.broker.wait_clock import Waiting
from gvm_stream.config.credentials import shown
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.metrics.labels import Reason
from gvm_stream.stream.metrics.table import OUTCOMES, SAME_COST_VARIANCES, VARIANCES, by_acceptance
from gvm_stream.stream.protocol.messages import RelativeVariance, RewardOutage, Status, Wait
from gvm_stream.stream.report.schema import AllocationReport, RunReport
from gvm_stream.tasks.data.prompt_store import left_out

PACE_BATCHES = 200
"""Number of recent batches from which the time left is estimated. They span evaluations and checkpoints."""


def waits(broker: BrokerParts) -> list[Waiting]:
    """Return what the run and its processes wait for."""
    state, producers, learners = broker.dispatcher.state, broker.peers.of("producer"), broker.peers.of("learner")
    found: list[Waiting] = []

    def run(reason: Reason, what: str, of: str = "") -> None:
        """Add a wait of the run. `of` distinguishes it from other waits for the same reason."""
        found.append(Waiting("run", what, f"{reason} {of}", reason))

    if broker.spool_waiting:
        run("disk", f"the disk: {broker.spool_waiting} turns of the allocator are not written")
    if broker.stopping:
        for peer in (*producers, *learners):
            run("goodbye", f"{peer.label} to disconnect", peer.label)
        return found
    if outage := outage_of(broker):
        run("reward", f"the reward to work again: {outage.reason}")
    committed, published = state.allocator.committed_steps, broker.producers.weights is not None
    if not learners:
        run("learner", "a learner to join")
    elif not published:
        run("first_weights", "the learner to publish its first weights")
    if not producers:
        run("producer", "a producer to join")
    for peer in broker.peers.all():
        if peer.joined_at is None and peer.role != "observer":
            run("return", f"{peer.label} to reconnect, or its work is reassigned", peer.label)
    for peer in producers:
        if 0 <= peer.version < broker.producers.version:
            run("loading", f"{peer.label} to load policy version {broker.producers.version}", peer.label)
        if peer.owed:
            run("owed", f"{peer.label} to return {len(peer.owed)} rollouts whose leases have ended", peer.label)
    current = state.evaluation.current
    if current is not None and published:
        planned = current.planned + (current.greedy.planned if current.greedy else 0)
        run("evaluation", f"evaluation after batch {current.step}: {current.left} of {planned} rollouts left")
    if (wanted := broker.learner.wanted) is not None and published:
        if current is None or state.allocator.batch(wanted) is None:
            run("rollouts", f"rollouts of batch {wanted}: {state.num_running} are running", str(wanted))
    elif learners and published and committed < state.steps:
        run("training", f"the learner to train on batch {committed}", str(committed))
    elif learners and published and current is None:
        run("checkpoint", "the learner to save its last checkpoint")
    for peer in (*learners, *producers):
        if peer.waiting_for:
            found.append(Waiting(peer.label, peer.waiting_for, peer.waiting_for))
    return found


def timed_waits(broker: BrokerParts, now: float) -> tuple[Wait, ...]:
    """Return the waits with their durations."""
    return broker.wait_clock.since(waits(broker), now)


def outage_of(broker: BrokerParts) -> RewardOutage | None:
    return next((peer.outage for peer in broker.peers.of("producer") if peer.outage), None)


def phase(broker: BrokerParts) -> str:
    """Return the phase of the run in words."""
    if broker.stopping:
        return "stopping"
    if outage_of(broker):
        return "waiting for the reward"
    if broker.producers.weights is None or not broker.peers.of("learner"):
        return "waiting for the learner"
    return "training" if broker.dispatcher.state.evaluation.current is None else "evaluating"


def status(broker: BrokerParts, now: float) -> Status:
    """Return the status of the run."""
    state = broker.dispatcher.state
    allocator, record = state.allocator, state.record
    ledgers = allocator.ledger, state.evaluation.ledger
    gain = comparable_gain(allocator)
    recent = [row for row in record.steps[-PACE_BATCHES:] if row.seconds > round(broker.context.seconds_before, 3)]
    sampled_before = broker.config.allocation.max_lag if broker.context.seconds_before else 0
    timed = recent[sampled_before:]  # after a resume, the first batches may have had their rollouts already
    return Status(
        run=broker.run,
        phase=phase(broker),
        step=allocator.committed_steps,
        steps=state.expected_steps if record.steps else state.steps,  # the first estimate is a mere bound
        version=broker.producers.version,
        seconds=round(broker.seconds(now), 1),
        rollouts=state.rollouts_trained,
        tokens=allocator.account.table(),
        running=state.num_running,
        scored=allocator.account.rollouts[Disposition.PENDING],
        max_lag=broker.config.allocation.max_lag,
        conserved=state.conserved,
        refused=broker.context.refused + sum(ledger.unknown for ledger in ledgers),
        duplicates=sum(ledger.duplicates for ledger in ledgers),
        expired=sum(ledger.ended["expired"] for ledger in ledgers),
        spool_bytes=broker.spool_bytes,
        spool_waiting=broker.spool_waiting,
        price=_finite(allocator.price),
        gain=gain.gain,
        gain_interval=None if gain.low is None or gain.high is None else (gain.low, gain.high),
        accuracy=tuple((row.step, row.accuracy) for row in record.valid),
        reward=tuple((row.step, row.mean_reward) for row in record.valid) if record.measure == "reward" else (),
        last_step=record.steps[-1].stats if record.steps else None,
        peers=broker.peers.status(now, broker.producers.version),
        waits=timed_waits(broker, now),
        without_verdict=record.without_verdict,
        lost_batches=state.lost_batches,
        biased=allocator.planner.capabilities.design == "reference",
        diagnosis=record.diagnosis,
        superseded=record.change_notice,
        census=record.steps[-1].census if record.steps else None,
        left_out=tuple(entry["text"] for entry in broker.left_out),
        selects_prompts=allocator.planner.capabilities.draws_prompts,
        batch_seconds=costs.batch_seconds if (costs := broker.dispatcher.state.costs) else {},
        sampled=sum(ledger.ended["scored"] + ledger.ended["unscorable"] for ledger in ledgers),
        pace_s=(timed[-1].seconds - timed[0].seconds) / (len(timed) - 1) if len(timed) > 1 else 0.0,
        variance=record.steps[-1].variance if record.steps else None,
        reward_note=record.rewards.note(broker.config),
        harm=state.harm,
        lr_warning=recent[-1].stats.lr_warning if recent else "",
    )


def comparable_gain(allocator: OnlineAllocator, *, in_seconds: bool = False) -> Gain:
    """Return the gain over uniform sampling. It has no value if the policy's estimate of the gradient is biased,
    because its noise is then not comparable with that of uniform sampling, or if control groups are like all others."""
    gain = allocator.time_gain if in_seconds else allocator.gain
    if allocator.planner.capabilities.design == "reference" or allocator.planner.gain_measure is None:
        return Gain(None, None, None, gain.uniform_groups, gain.allocated_groups)
    return gain


def report(broker: BrokerParts, now: float) -> RunReport:
    """Return the content of report.json. Call this once the run is done. If the run is finished, rollouts that are
    still pending count as cancelled; an interrupted run may still use them."""
    state, stop, producers = broker.dispatcher.state, broker.stopping, broker.producers
    allocator = state.allocator
    account, ledger = allocator.account, allocator.ledger
    finished = stop is not None and stop.final
    if finished:
        account.close()
    found = build_report(
        state.record,
        reward_code=state.reward_code,
        outcome="failed" if broker.failure else "finished" if finished else "interrupted",
        reason=broker.failure or (stop.reason if stop else ""),
        steps=state.steps,
        epochs=spent(state, 0.0).epochs,
        seconds=broker.seconds(now),
        tokens=account.table(),
        rollouts={disposition.value: n for disposition, n in account.rollouts.items() if n},
        engine_tokens_unaccounted=broker.roster.unaccounted_tokens,
        attempts={
            "issued": ledger.issued,
            "running": ledger.num_running,
            "duplicates": ledger.duplicates,
            **ledger.ended,
        },
        conserved=state.conserved,
        final_version=state.newest_version,
        allocation={
            **allocation(allocator),
            "variance": msgspec.to_builtins(state.record.variance.overall()),
            "categories": state.categories.table(
                superseded=state.record.superseded >= 0, within=allocator.monitor.graded_variances()
            ),
        },
        costs=msgspec.to_builtins(state.costs),
        producer_shares={"verifier": producers.verifying_s / producers.connected_s if producers.connected_s else None},
        quarantined=allocator.quarantined,
        flaky=[msgspec.to_builtins(prompt) for prompt in state.flaky.report()],
        faults={
            "allocator_restarts": state.record.restarts,
            "learners_lost": state.record.lost.get("learner", 0),
            "producers_lost": state.record.lost.get("producer", 0),
            "messages_refused": broker.context.refused,
            "lost_batches": state.lost_batches,
        },
        environment=environment(),
        config=msgspec.to_builtins(broker.config),
        left_out=left_out(broker.prompts, state.evaluated_prompts),
        heldout_sampled=broker.prompts.sampled,
    )
    found["judged_in_groups"] = bool(state.comparing)
    folder = broker.config.run.dir
    found["checksums"] = stored_models(Path(folder)) | prompt_checksums(broker.prompts, state.evaluated_prompts, folder)
    found["harm"] = state.harm
    return cast("RunReport", shown(found, found["config"]))


def allocation(allocator: OnlineAllocator) -> AllocationReport:
    """Return the section of the report about the allocation of rollouts."""
    prior = allocator.estimates.prior
    return {
        "policy": allocator.settings.policy,
        "design": allocator.planner.capabilities.design,
        "gain_over_uniform": msgspec.to_builtins(allocator.gain),
        "time_gain_over_uniform": msgspec.to_builtins(allocator.time_gain),
        "gain_measure": allocator.planner.gain_measure,
        "selects_prompts": allocator.planner.capabilities.draws_prompts,
        "calibration": allocator.calibration.table(),
        "price": _finite(allocator.price),
        "prior": [prior.a, prior.b],
        "change_points": allocator.estimates.change_points,
        "retired_prompts": len(allocator.retired),
        "by_acceptance": allocator.by_acceptance.table(),
        "effective_prompts": round(allocator.monitor.effective_prompts(), 1),
    }


def export(broker: BrokerParts, metrics: Metrics, now: float, elapsed: float) -> None:
    """Update the metrics from the state of the run. Sums are copied from the state, because counting them separately
    would take time for every rollout. `elapsed` is the time in seconds since the last call."""
    metrics.progress(now - broker.context.progress_at)
    for reason in {wait.reason for wait in waits(broker) if wait.reason}:
        metrics.count("gvm_run_wait_seconds", elapsed, label=reason)
    state = broker.dispatcher.state
    allocator = state.allocator
    for disposition, tokens in allocator.account.table().items():
        if disposition != "generated":
            metrics.set("gvm_tokens", tokens, label=disposition)
    for name, number in allocator.account.rollouts.items():
        metrics.set("gvm_rollouts_by_fate", number, label=name.value)
    ledgers = allocator.ledger, state.evaluation.ledger
    metrics.total("gvm_attempts_issued", sum(ledger.issued for ledger in ledgers))
    metrics.total("gvm_rollouts_duplicate", sum(ledger.duplicates for ledger in ledgers))
    for outcome in OUTCOMES:
        metrics.total("gvm_rollouts", sum(ledger.ended[outcome] for ledger in ledgers), label=outcome)
    metrics.set("gvm_rollouts_running", state.num_running)
    metrics.set("gvm_ledger_conserved", float(state.conserved))
    for evaluated in state.record.valid[-1:]:
        metrics.set("gvm_heldout_score", evaluated.score(state.record.measure))
    metrics.set("gvm_heldout_fallen", float(bool(state.harm)))
    metrics.set("gvm_producers", len(broker.peers.of("producer")))
    metrics.set("gvm_producers_missing", broker.roster.expected_producers - len(broker.peers.of("producer")))
    metrics.set("gvm_batches_settled", allocator.committed_steps)
    metrics.set("gvm_batches_planned", state.expected_steps)
    metrics.set("gvm_policy_version", broker.producers.version)
    metrics.set("gvm_spool_bytes", broker.spool_bytes)
    metrics.set("gvm_spool_waiting", broker.spool_waiting)
    for metric, in_seconds in (("gvm_allocator_gain", False), ("gvm_allocator_time_gain", True)):
        gain = comparable_gain(allocator, in_seconds=in_seconds)
        for bound, value in (("estimate", gain.gain), ("low", gain.low), ("high", gain.high)):
            metrics.set(metric, math.nan if value is None else value, label=bound)
    if costs := state.costs:
        for unit in ("prompt_token", "generated_token", "verdict", "trained_token"):
            metrics.set("gvm_cost_seconds", getattr(costs, unit), label=unit)
        for side, share in costs.pace.items():
            metrics.set("gvm_pace_share", share, label=side)
    for row in state.record.steps[-1:]:
        metrics.set_all("gvm_reward_part_mean", row.parts)
        _export_variance(row.variance, metrics)
    metrics.set("gvm_price", allocator.price)
    metrics.set("gvm_gradient_variance_predicted", allocator.variance)
    metrics.set("gvm_prompts_retired", len(allocator.retired))
    metrics.set("gvm_prompts_quarantined", len(allocator.quarantined))
    settings = allocator.settings
    budget = Rollouts(rollouts=settings.control_rollouts) if settings.relative_target else settings.budget
    for limit, value in per_prompt(budget).items():
        metrics.set("gvm_budget_per_prompt", value, label=limit)
    _export_difficulty(allocator, broker.producers.version, metrics)
    _export_census(allocator.census(), state.record.spent_tokens, metrics)
    metrics.set("gvm_prompts_effective", allocator.monitor.effective_prompts())
    rows = state.categories.table(most=MAX_EXPORTED)
    for key in ("prompt_share", "rollout_share", "accuracy"):
        known = {name: figure for name, row in rows.items() if (figure := row[key]) is not None}
        metrics.set_all(f"gvm_category_{key}", known)


def _export_variance(variance: RelativeVariance | None, metrics: Metrics) -> None:
    same_cost = variance.same_cost if variance else None
    for metric, figures, names in (
        ("gvm_relative_variance", variance, VARIANCES),
        ("gvm_same_cost_variance", same_cost, SAME_COST_VARIANCES),
    ):
        known = shown_figures(figures) if figures else None
        for name in names:
            value = getattr(known, name, None)
            metrics.set(metric, math.nan if value is None else value, label=name)
    metrics.set("gvm_same_cost_rollouts", same_cost.rollouts if same_cost else math.nan)


def _export_census(census: Census, spent_tokens: dict[str, int], metrics: Metrics) -> None:
    for state, prompts in census.prompts.items():
        metrics.set("gvm_prompts_by_state", prompts, label=state)
        metrics.total("gvm_tokens_skipped", census.skipped_tokens[state], label=state)
        metrics.total("gvm_tokens_by_state", spent_tokens.get(state, 0), label=state)
    if census.curriculum_strength is not None:
        metrics.set("gvm_curriculum_strength", census.curriculum_strength)
    if census.calibration_error is not None:
        metrics.set("gvm_calibration_error", census.calibration_error)
    if census.variance_target is not None:
        metrics.set("gvm_gradient_variance_target", census.variance_target)


def _export_difficulty(allocator: OnlineAllocator, version: int, metrics: Metrics) -> None:
    """Update the metrics that show how hard the prompts are, and how many groups and rollouts they got by
    difficulty."""
    usable = allocator.prompts.usable()
    means = allocator.estimates.posterior(usable[counted(len(usable))], version).mean()
    for label, number in by_acceptance(means).items():
        metrics.set("gvm_prompts", round(number * len(usable) / max(len(means), 1)), label=label)
    bins = allocator.by_acceptance.bins
    rates = (np.arange(len(bins)) + 0.5) / len(bins)
    for label, visits in by_acceptance(rates, [found.groups for found in bins]).items():
        metrics.total("gvm_visits", visits, label=label)
    for label, rollouts in by_acceptance(rates, [found.rollouts for found in bins]).items():
        metrics.total("gvm_visit_rollouts", rollouts, label=label)


def per_prompt(budget: AnyBudget) -> dict[str, float]:
    """Return the average budget of a group, in tokens or in rollouts, or nothing for another kind of budget."""
    match budget:
        case Tokens(tokens=tokens):
            return {"tokens": tokens}
        case Rollouts(rollouts=rollouts):
            return {"rollouts": rollouts}
    return {}


def _finite(value: float) -> float | None:
    return value if math.isfinite(value) else None
