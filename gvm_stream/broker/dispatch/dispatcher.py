"""Hands out work items to producers that have credits, takes their results, and builds training batches from them.

Every change of the run's state goes through the dispatcher, which applies the change and adds it to the journal.
Payloads (tokens and log-probs) are not part of the state and go to the spool separately.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import msgspec
from msgspec.structs import replace

from gvm_stream.allocator.outcome_check import grad_sq_norm_problem
from gvm_stream.allocator.types import (
    Disposition,
)
from gvm_stream.broker.completions.rollout_log import RolloutReservoir
from gvm_stream.broker.costs.meter import CostMeter, trained_work
from gvm_stream.broker.dispatch.incoming import IncomingRollouts
from gvm_stream.broker.dispatch.outgoing import OutgoingMessages
from gvm_stream.broker.evaluation.comparability import reward_settings
from gvm_stream.broker.fingerprints.run import OF_ROWS
from gvm_stream.broker.history.missing_verdicts import MissingVerdicts
from gvm_stream.broker.history.record import NEW_REWARD
from gvm_stream.broker.metric_counts import Tally, count_stale, show_evaluation
from gvm_stream.broker.peers.leases import Lease, Peer
from gvm_stream.broker.resume.recovery import initial_state, restore
from gvm_stream.broker.run_state import Effects
from gvm_stream.broker.stopping.run_length import estimate_length, spent_with
from gvm_stream.broker.stopping.skipped_batches import LEARNED, skipped_problem
from gvm_stream.broker.storage.decisions import Decided
from gvm_stream.broker.storage.journal import (
    REVISION,
    Asked,
    CheckpointsAdvanced,
    CostsMeasured,
    Entry,
    GroupsBegan,
    LastBatchChosen,
    Lost,
    ProcessLost,
    Reported,
    Restarted,
    RewardCodeRead,
    RunEnded,
    Stopped,
    Trained,
    Upgraded,
    WeightsPublished,
    encode_entry,
)
from gvm_stream.broker.storage.snapshots import SnapshotSchedule
from gvm_stream.broker.storage.spool import Changes, Saved
from gvm_stream.config import BUDGETS, Config
from gvm_stream.methods.whole_groups import group_problem, in_words
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.protocol import messages as m
from gvm_stream.tasks.data.prompts import PromptSet, set_of

log = logging.getLogger(__name__)

ORDER_CHUNK = 16
"""Number of work items that a producer gets before the next producer's turn. It keeps rollouts of a prompt together and
the load even."""

NOTHING = Changes()


_encode = msgspec.msgpack.Encoder().encode


class Dispatcher:
    """Applies every change to the state of the run and collects the changes to store."""

    def __init__(self, config: Config, prompts: PromptSet, metrics: Metrics, *, durable: bool) -> None:
        """`durable` says whether changes are collected for the journal."""
        self._durable = durable
        self._metrics = metrics
        self._has_budget = any(getattr(config.run, key) for key in BUDGETS)
        self._config, self._prompts = config, prompts
        self.state = initial_state(config, prompts)
        heldout_sets = {set_of(prompt.id) for prompt in prompts.heldout} - {""}
        metrics.name_labels("gvm_heldout_set_accuracy", sorted(heldout_sets))
        self.cancel: set[tuple[int, int]] = set()
        """Running rollouts to cancel because their group has closed, as (rollout id, attempt)."""
        self._batch: m.Batch | None = None
        """The last complete batch."""
        self.samples = RolloutReservoir(config.run.seed)
        self.tally = Tally()
        self._missing = MissingVerdicts()
        self._incoming = IncomingRollouts(config, self.state, self._missing)
        self._outgoing = OutgoingMessages(prompts, self.state)
        allocation = config.allocation
        self.costs = CostMeter(overlap=allocation.max_lag > 0, prompt_token_cost=allocation.prompt_token_cost)
        self._changes = Changes()
        self._snapshots = SnapshotSchedule(len(prompts.train))
        self._has_revision = False
        """True once the spool says which revision its journal has."""
        self._skipped = 0
        """Number of batches in a row that the learner has skipped, since this process was started."""
        self._discarded_step: int | None = None
        """Batch that a learner may still hold with earlier rewards, until it is handed out anew."""

    # --- restoring the state and collecting changes ---

    def restore(self, saved: Saved, prompts: PromptSet, before: Config) -> None:
        """Continue from what a spool has saved. `before` is the configuration that the run had until now, with which
        alone the journal leads to the right state. Raise StreamError if the spool does not fit this run."""
        if saved.snapshot is None and not saved.journal:
            return
        self._has_revision = True
        state = self.state if before == self._config else initial_state(before, prompts)
        began = time.thread_time()
        if restore(state, saved, prompts) < REVISION:
            self._snapshots.request()  # no journal mixes old entries with today's
        elif saved.journal:
            self._snapshots.replay_s = time.thread_time() - began
        if state is not self.state:
            self.state.continue_from(state)
            if reward_settings(before) != reward_settings(self._config):
                self._forget_rewards()
            self._snapshots.request()  # the journal before this point needs the other configuration
        if self.state.allocator.committed_steps < self.state.steps:
            self.state.ended = False
        self._apply(Restarted())
        if saved.lost_batches:
            self.lose(saved.lost_batches)

    def read_reward_code(self, checksum: str) -> None:
        """Note the checksum of the user's rewards and tools. Scores from before a change do not count any more."""
        if checksum and checksum != self.state.reward_code:
            changed = self.state.reward_code or (self.state.started and checksum.startswith(OF_ROWS))
            self._apply(RewardCodeRead(checksum))
            if changed:
                self._forget_rewards()

    def lose(self, batches: int) -> None:
        """Note that the spool has lost committed batches. This is in the next snapshot, which therefore follows
        soon."""
        log.error("the allocator's spool has lost the last %d batches, which are sampled and trained on again", batches)
        self.state.lost_batches += batches
        self._snapshots.request()

    def take_changes(self, *, snapshot: bool = False) -> Changes | None:
        """Return what has changed since the last call, or None if nothing has. With `snapshot`, the changes include a
        snapshot of the state."""
        if snapshot or (self._durable and self._snapshots.is_due):
            self._changes.snapshot = _encode(self.state.state_dict())
            self._snapshots.replay_s, self._has_revision = 0.0, True
        elif self._changes == NOTHING:
            return None
        taken, self._changes = self._changes, Changes()
        return taken

    # --- producers ---

    def judge_groups(self, comparing: tuple[str, ...]) -> str:
        """Hand out whole groups from now on, if these parts of the reward need them. Return why the configuration rules
        that out, or an empty string."""
        problem = group_problem(self._config, self.state.comparing or comparing)
        if comparing and not (problem or self.state.comparing):
            log.info("%s, so each group is judged as a whole", in_words(comparing))
            self._apply(GroupsBegan(comparing))
        return problem

    def stalled(self, peer: Peer, now: float) -> list[Lease]:
        """Return the leases without progress. A response that waits for the rest of its group has not stalled."""
        leases, group_of = peer.stalled(now, self._config.stream.progress_s), self.state.group_of
        if not (leases and self.state.comparing):
            return leases
        moving = set(map(group_of, peer.leases.keys() - {lease.rollout_id for lease in leases}))
        return [lease for lease in leases if group_of(lease.rollout_id) not in moving]

    def dispatch(self, producers: Sequence[Peer], now: float) -> Iterator[tuple[Peer, m.Work]]:
        """Yield work for producers that have credits, one chunk for each producer in turn."""
        waiting = deque(peer for peer in producers if peer.takes_work)
        while waiting:
            peer = waiting.popleft()
            if not self.state.can_issue(peer.version):
                continue
            slots = min(peer.credits, ORDER_CHUNK)
            with self._recording() as decisions:
                items = self.state.apply_asked(peer.key, slots, peer.version)
                choices = self._outgoing.choices(items)
                self.state.apply_choices(choices)
            self._note(Asked(peer.key, slots, peer.version, len(items), choices, tuple(decisions)))
            if not items:
                continue
            for item in items:
                peer.take(item, now)
            yield (
                peer,
                m.Work(orders=self._outgoing.orders(items), comparing=self.state.comparing),
            )
            if peer.takes_work:
                waiting.append(peer)

    def receive(self, peer: Peer, rollouts: Sequence[m.Rollout], seconds: float, *, stopping: bool) -> list[str]:
        """Take the rollouts that a producer has reported in its messages up to number `peer.last_seq`. A rollout that
        cannot be used counts as failed, and the returned list describes what is wrong with it.

        With `stopping`, a cancelled rollout counts as expired, so that it is made again when the run is resumed.
        """
        results, problems = self._incoming.results(peer, rollouts, stopping=stopping)
        for rollout in rollouts:
            peer.returned(rollout.rollout_id, rollout.attempt)
        calls, read = (min(max(sum([rollout.judge_usage[i] for rollout in rollouts]), 0), 1 << 40) for i in (0, 1))
        extra_tokens = sum([rollout.extra_tokens for rollout in rollouts])
        entry = Reported(peer.key, peer.last_seq, tuple(results), seconds, extra_tokens, (calls, read))
        with self._recording() as decisions:
            effects = self.state.apply_reported(entry)
        self._note(replace(entry, decisions=tuple(decisions)))
        for step, position in effects.kept:
            self._changes.rollouts.setdefault(step, {})[rollouts[position].rollout_id] = rollouts[position].payload
        self._take_effect(effects)
        return problems

    def expire(
        self, peer: Peer, leases: Sequence[Lease], why: str, seconds: float, *, interrupted: bool = False
    ) -> None:
        """End these leases, because the producer is dead or stuck. Their work can be issued again, even after its last
        attempt if it is `interrupted`."""
        if not leases:
            return
        items = (
            (lease.rollout_id, lease.attempt, min(lease.tokens, self._incoming.max_tokens(lease.rollout_id)))
            for lease in leases
        )
        entry = Lost(why, tuple(items), seconds, interrupted)
        with self._recording() as decisions:
            effects = self.state.apply_lost(entry)
        self._note(replace(entry, decisions=tuple(decisions)))
        self._take_effect(effects)
        log.log(
            logging.INFO if interrupted else logging.WARNING,
            "%d attempts of %s expired: %s",
            len(leases),
            peer.label,
            why,
        )
        for lease in leases:
            peer.lose(lease)

    def release(self, peer: Peer, why: str, seconds: float, *, stopping: bool = False) -> None:
        """End all leases of a producer. They are not to blame if it was paused, or ended with the whole run."""
        self.costs.forget(peer.key)
        interrupted = stopping or peer.inherited or peer.outage is not None
        self.expire(peer, list(peer.leases.values()), f"{peer.label} {why}", seconds, interrupted=interrupted)

    def process_lost(self, role: str) -> None:
        self._apply(ProcessLost(role))

    # --- the learner ---

    def published(self, version: int, step: int, checksum: str = "", pinned: tuple[int, ...] = ()) -> None:
        """Note that the learner has published `version`, which was trained on `step` batches."""
        self._apply(WeightsPublished(version, step, checksum, pinned))

    def batch(self, step: int) -> m.Batch | None:
        """Return batch `step` without its payloads, which `payload.fill` adds; None if the batch is not complete
        yet."""
        if self._batch is None or self._batch.step != step:
            groups = self.state.allocator.batch(step)
            if groups is None:
                return None
            scale = self.state.allocator.reward_scale(step)
            self._batch = m.Batch(
                step=step,
                groups=tuple(self._outgoing.train_group(group, step, scale) for group in groups),
                evaluated=self.state.record.best(),
                steps=self.state.expected_steps,
                new_reward=0 < step == self.state.record.reward_since,
            )
        return self._batch

    def estimate_length(self, seconds: float) -> None:
        """Estimate once a batch when the budgets will end the run, for schedules, policies and reward functions."""
        state = self.state
        if self._has_budget and not (state.length and state.length.committed == state.allocator.committed_steps):
            self._apply(estimate_length(state, seconds))

    def stuck(self) -> str:
        """Return why the run has failed if the last batches have hardly any verdicts, or if `learner.max_skipped` in a
        row had no gradient, unless that is because the model has learned what it can; else an empty string."""
        record, step = self.state.record, self.state.allocator.committed_steps
        if self._skipped < self._config.learner.max_skipped or self.state.last:
            return self._missing.problem(step)
        return skipped_problem(record, self._skipped, self._missing.problem(step, self._skipped))

    def hand_out(self, batch: m.Batch, seconds: float) -> m.Batch:
        """Return a batch as the learner gets it: marked as the last one if a budget or the target is reached, or if
        nothing is left to learn."""
        state, self._discarded_step = self.state, None
        if not state.last:
            reason = spent_with(state, batch.step, seconds).reached(self._config.run) if self._has_budget else ""
            if self._skipped >= self._config.learner.max_skipped:
                reason = reason or LEARNED.format(self._skipped)
            if reason:
                log.info("batch %d is the last: %s", batch.step + 1, reason)
                self._apply(LastBatchChosen(batch.step + 1, reason))
        return replace(batch, last=True) if state.last else batch

    def commit(self, done: m.StepDone, seconds: float) -> None:
        """Commit a batch that the learner has finished. Raise ValueError if the dispositions in `done` do not fit the
        batch."""
        grad_sq_norms = {}
        for rollout_id, grad_sq_norm in done.energies.items():
            if problem := grad_sq_norm_problem(grad_sq_norm):
                log.warning("the learner's squared gradient norm of rollout %d is not used: %s", rollout_id, problem)
                self._metrics.count("gvm_messages_refused")
            else:
                grad_sq_norms[rollout_id] = grad_sq_norm
        done = replace(done, energies=grad_sq_norms)
        batch, groups = self.batch(done.step), self.state.allocator.batch(done.step)
        if self._discarded_step == done.step:
            raise ValueError("its rewards are from before the change of the reward; resume all processes of the run")
        with self._recording() as decisions:
            self.state.apply_trained(Trained(done, seconds))
        self._note(Trained(done, seconds, tuple(decisions)))
        self._skipped = 0 if done.trained else self._skipped + 1
        self._missing.committed(done.step)
        assert batch is not None
        assert groups is not None, "a batch that is committed was complete"
        self._changes.committed.append((done.step, _encode(batch)))
        tokens, failures = trained_work(groups, done, self.state.allocator)
        if costs := self.costs.committed(done.stats, tokens, seconds, failures):
            self._apply(CostsMeasured(costs))
        count_stale(self._metrics, groups, set(done.fates.get(Disposition.STALE, ())))

    def cover(self, steps: Sequence[int]) -> None:
        """Save a snapshot with a new checkpoint, and let the spool delete the batches that no checkpoint needs. `steps`
        has, for each complete checkpoint, the number of batches trained on before it."""
        self._snapshots.checkpointed(max(steps))
        oldest = min(steps)
        if oldest > self.state.oldest_checkpoint_step:
            self._apply(CheckpointsAdvanced(oldest))
            self._changes.oldest_checkpoint_step = oldest

    def end(self) -> None:
        """Note that nothing is left to do. An allocator that is killed during the goodbyes and restarted then does
        not wait for processes that have already ended."""
        self._apply(RunEnded())

    def stop(self) -> None:
        """Note that the run was told to stop."""
        self._apply(Stopped())

    # --- internal ---

    def _apply(self, entry: Entry) -> None:
        self.state.apply(entry)
        self._note(entry)

    @contextmanager
    def _recording(self) -> Iterator[list[Decided]]:
        """Yield a list that gets the decisions of a change, and count the time that its replay would take."""
        began = time.thread_time()
        with self.state.recording() as recorder:
            yield recorder.made
        self._snapshots.replay_s += time.thread_time() - began - recorder.planning_s

    def _forget_rewards(self) -> None:
        """Start afresh with another reward. The journal has no entry for that, so a snapshot follows."""
        self.state.forget_rewards(initial_state(self._config, self._prompts))
        self._snapshots.request()
        self._batch, self._skipped = None, 0
        self._discarded_step = step = self.state.allocator.committed_steps
        log.warning(NEW_REWARD.format(step))

    def _note(self, entry: Entry) -> None:
        if not self._durable:
            return
        if not self._has_revision:
            self._changes.journal.append(encode_entry(Upgraded(REVISION)))
            self._has_revision = True
        self._changes.journal.append(encode_entry(entry))

    def _take_effect(self, effects: Effects) -> None:
        self._changes.forget += effects.unused
        self.cancel.update(effects.cancel)
        self.tally.ended(effects.closed)
        self.samples.closed(effects.closed)
        for group in effects.closed:
            if not group.members and not group.unused:
                log.warning("prompt %s: none of its %d rollouts has a verdict", group.prompt, group.planned)
        for row in effects.evaluated:
            show_evaluation(self._metrics, row, self.state.record.measure)
        if effects.evaluated and (harm := self.state.harm):
            log.warning("%s", harm)
        if effects.problem:
            log.warning("likely wrong: %s", effects.problem)
