"""The part of a run's state that must survive a crash: the allocator, the evaluation, who has which work, and the
history.

The state does no input or output and is deterministic. The `apply...` methods change it, each for one kind of journal
entry, so the newest snapshot and the entries after it restore it exactly. Outside the journal, the dispatcher sets two
fields: it clears `ended` when a resumed run has batches left, and adds to `lost_batches`.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import msgspec

from gvm_stream.allocator.ledger import Reception
from gvm_stream.allocator.outcome_check import JUDGED
from gvm_stream.allocator.statistics.reward_scale import RewardFloor
from gvm_stream.allocator.types import (
    ClosedGroup,
    Disposition,
    Expired,
    Scored,
    WorkItem,
)
from gvm_stream.broker.costs.meter import MeasuredCosts
from gvm_stream.broker.evaluation.comparability import evaluation_settings
from gvm_stream.broker.evaluation.first_prior import samples_alike, take_prior
from gvm_stream.broker.evaluation.heldout_rounds import EvalRound
from gvm_stream.broker.evaluation.schedule import (
    abandon_evaluations,
    change_measure,
    evaluate_if_due,
    outdates_evaluation,
)
from gvm_stream.broker.evaluation.size import EvaluationSize
from gvm_stream.broker.history.entropy import ADVICE, MEANING
from gvm_stream.broker.history.problems import diagnose, diagnose_evaluation, reward_problem
from gvm_stream.broker.history.record import Record
from gvm_stream.broker.history.rejected import RejectedAnswers
from gvm_stream.broker.history.rewards import watch_reward, watch_verdict
from gvm_stream.broker.history.rows import EvalRow
from gvm_stream.broker.history.set_aside import UnscorableRows
from gvm_stream.broker.run_data import RunData
from gvm_stream.broker.stopping.run_length import spent
from gvm_stream.broker.storage.decisions import Decided, DecisionRecorder, DecisionReplay
from gvm_stream.broker.storage.journal import (
    REVISION,
    Asked,
    AttemptResult,
    CheckpointsAdvanced,
    CostsMeasured,
    Entry,
    GroupsBegan,
    LastBatchChosen,
    LengthEstimated,
    Lost,
    ProcessLost,
    Reported,
    Restarted,
    RewardCodeRead,
    RunEnded,
    Stopped,
    Trained,
    WeightsPublished,
)
from gvm_stream.errors import StreamError
from gvm_stream.methods import PromptMethod
from gvm_stream.sample import is_evaluation
from gvm_stream.tasks.data.prompts import set_of

log = logging.getLogger(__name__)

STATE_FORMAT = 1


class Effects:
    """Actions that the caller must take for reported outcomes, beyond the change of the state."""

    def __init__(self) -> None:
        self.kept: list[tuple[int, int]] = []
        """Results whose payload is needed until their batch is covered, as (last batch that may take them, position in
        the report)."""
        self.unused: list[tuple[int, int]] = []
        """Rollouts whose payload was kept and is not needed, as (batch, rollout id)."""
        self.cancel: list[tuple[int, int]] = []
        """Running rollouts to cancel because their group has closed, as (rollout id, attempt)."""
        self.closed: list[ClosedGroup] = []
        """Groups that have closed."""
        self.evaluated: list[EvalRow] = []
        """Results of finished evaluations."""
        self.problem = ""
        """Likely problem that the first evaluation shows."""


class RunState(RunData):
    # --- changes ---

    def apply(self, entry: Entry) -> None:
        """Apply an entry of the journal. Raise StreamError or ValueError if it does not fit the state."""
        match entry:
            case Asked():
                with self._replaying(entry.decisions):
                    items = self.apply_asked(entry.owner, entry.slots, entry.version)
                    if len(items) != entry.issued:
                        raise _other_configuration(f"{entry.issued} rollouts were issued, now {len(items)} would be")
                    self.apply_choices(entry.choices)
            case Reported():
                with self._replaying(entry.decisions):
                    self.apply_reported(entry)
            case Lost():
                with self._replaying(entry.decisions):
                    self.apply_lost(entry)
            case WeightsPublished():
                self.apply_published(entry)
            case Trained():
                with self._replaying(entry.decisions):
                    self.apply_trained(entry, again=True)
            case CheckpointsAdvanced():
                self.oldest_checkpoint_step = entry.step
            case RunEnded():
                self.ended = self.record.stopped = True
            case Stopped():
                self.record.stopped = True
            case LastBatchChosen():
                self.last = entry
            case LengthEstimated():
                self._expect(entry)
            case CostsMeasured():
                self._set_costs(entry.costs)
            case GroupsBegan():
                self._set_comparing(entry.comparing)
                self.record.rewards.compared_late = self.record.judged > 0
                if self.record.rewards.compared_late:
                    change_measure(self)
            case RewardCodeRead():
                if self.reward_code:
                    self.allocator.planner.reward_floor = RewardFloor()
                    change_measure(self)
                self.reward_code = entry.checksum
            case ProcessLost():
                self.record.lost[entry.role] = self.record.lost.get(entry.role, 0) + 1
            case Restarted():
                self.record.restarted()
                if (prompts := self.allocator.prompts).exhausted:  # the cause may have been removed
                    prompts.readmission.readmit(prompts, [*prompts.quarantined])

    @contextmanager
    def recording(self) -> Iterator[DecisionRecorder]:
        """Record the decisions that are made in the block, for its entry of the journal."""
        with self._deciding(recorder := DecisionRecorder(self.allocator.planner)):
            yield recorder

    def can_issue(self, version: int) -> bool:
        """Return False if `apply_asked` would find no work for a producer with policy `version` and change nothing."""
        return self.evaluation.can_issue(version) or (self._samples and self.allocator.can_issue(version))

    def apply_asked(self, owner: str, slots: int, version: int) -> list[WorkItem]:
        items = self.evaluation.ask(slots, version)
        items += self.allocator.ask(slots - len(items), version) if self._samples else []
        if self.comparing and items:
            last = items[-1]
            items += (self.evaluation if is_evaluation(last.rollout_id) else self.allocator).rest_of_group(last)
        for item in items:
            self.owners[item.rollout_id] = owner
        return items

    def apply_choices(self, choices: Sequence[tuple[int, int, int]]) -> None:
        if method := self.methods.prompts:
            for step, group, choice in choices:
                method.group_began(step, group, choice, self.allocator)

    def apply_reported(self, entry: Reported) -> Effects:
        self.last_seq[entry.owner], self.seconds = entry.seq, entry.seconds
        effects = Effects()
        self.reported[entry.owner] += sum([result.outcome.tokens for result in entry.results]) + entry.extra_tokens
        self.allocator.account.extend(Disposition.EXTRA, entry.extra_tokens)
        self.record.judge_calls += entry.judge_usage[0]
        self.record.judge_tokens += entry.judge_usage[1]
        for position, result in enumerate(entry.results):
            step = self._tell(result, effects)
            if step is not None:
                effects.kept.append((step, position))
        return effects

    def apply_lost(self, entry: Lost) -> Effects:
        effects, self.seconds = Effects(), entry.seconds
        for rollout_id, attempt, tokens in entry.items:
            outcome = Expired(reason=entry.reason, tokens=tokens, interrupted=entry.interrupted)
            self._tell(AttemptResult(rollout_id, attempt, outcome), effects)
        return effects

    def apply_published(self, entry: WeightsPublished) -> None:
        self.newest_version = max(self.newest_version, entry.version)
        if entry.step == self.allocator.committed_steps:
            self.allocator.start(entry.version)
        if not self.started:
            self.started = True
            evaluate_if_due(self, entry.step, entry.version)
        elif entry.checksum and outdates_evaluation(self, entry):
            abandon_evaluations(self)
            if entry.step == self.allocator.committed_steps:
                evaluate_if_due(self, entry.step, entry.version)
        self.published = entry

    def apply_trained(self, entry: Trained, *, again: bool = False) -> None:
        """Commit a batch. Raise ValueError if the dispositions do not fit the batch; then only squared norms have
        changed. `again` is True when the entry is replayed from the journal, so that its warning is not logged
        twice."""
        done, allocator = entry.done, self.allocator
        for rollout_id, grad_sq_norm in done.energies.items():
            allocator.observe_grad_sq_norm(rollout_id, grad_sq_norm)
        quarantined = set(allocator.quarantined)
        allocator.commit(
            done.step, done.version, {Disposition(name): rollout_ids for name, rollout_ids in done.fates.items()}
        )
        self.newest_version = max(self.newest_version, done.version)
        self.unscorable.after_batch(allocator, reward_works=any(done.fates.values()), quiet=again)
        for prompt in quarantined.difference(allocator.quarantined):
            self.flaky.forget(prompt)
        self.seconds = entry.seconds
        collapse = self.record.step_done(
            done,
            seconds=entry.seconds,
            generated=allocator.account.generated,
            rollouts=self.rollouts_trained,
            census=allocator.census(),
            meter=allocator.monitor.variance_meter,
            uniform=allocator.monitor.uniform_at_same_cost(),
        )
        allocator.planner.calibrate_variance(self.record.variance.calibration())
        if collapse is not None and not again:
            fall = f"from {collapse.first:.2g} to {collapse.last:.2g} nats per token"
            log.warning("the policy's entropy has collapsed, %s. %s %s", fall, MEANING, ADVICE)
        config = self.config
        problem = diagnose(
            self.record, config.sampling.max_tokens, reward_problem(self.record, config), config.verifier.overlong.mode
        )
        if problem and not again:
            log.warning("likely wrong: %s", problem)
        warned = self.record.steps[-2].stats.lr_warning if len(self.record.steps) > 1 else ""
        if done.stats.lr_warning not in ("", warned) and not again:
            log.warning("%s", done.stats.lr_warning)
        evaluate_if_due(self, allocator.committed_steps, done.version)

    # --- saving ---

    def state_dict(self) -> dict[str, Any]:
        return {
            "format": STATE_FORMAT,
            "allocator": self.allocator.state_dict(),
            "evaluation": self.evaluation.state_dict(),
            "flaky": self.flaky.state_dict(),
            "record": msgspec.to_builtins(self.record),
            "owners": self.owners,
            "heard": self.last_seq,
            "reported": self.reported,
            "covered": self.oldest_checkpoint_step,
            "seconds": self.seconds,
            "started": self.started,
            "ended": self.ended,
            "newest_version": self.newest_version,
            "published": msgspec.to_builtins(self.published),
            "reward_code": self.reward_code,
            "lost_batches": self.lost_batches,
            "last": msgspec.to_builtins(self.last),
            "length": msgspec.to_builtins(self.length),
            "costs": msgspec.to_builtins(self.costs),
            "revision": REVISION,
            "comparing": list(self.comparing),
            "rejected": msgspec.to_builtins(self.rejected),
            "unscorable": msgspec.to_builtins(self.unscorable),
            "evaluation_size": msgspec.to_builtins(self.evaluation_size),
            "stops": self.stops.state_dict(),
            "categories": self.categories.state_dict(),
            **self.methods.state_dict(PromptMethod),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a saved state. Raise StreamError if it does not fit this run."""
        if (found := state.get("format")) != STATE_FORMAT:
            raise StreamError(f"the saved state has format {found}, expected {STATE_FORMAT}")
        try:
            self.allocator.load_state_dict(state["allocator"])
        except ValueError as error:
            raise StreamError(f"the saved state does not fit this run: {error}") from error
        self.evaluation.load_state_dict(state["evaluation"])
        self.flaky.load_state_dict(state["flaky"])
        self.record = msgspec.convert(state["record"], Record)
        self.owners = dict(state["owners"])
        self.last_seq, self.reported = dict(state["heard"]), Counter(state["reported"])
        self.oldest_checkpoint_step, self.seconds = state["covered"], state["seconds"]
        self.started, self.ended = state["started"], state["ended"]
        self.newest_version = state["newest_version"]
        self.published = msgspec.convert(state["published"], WeightsPublished | None)
        self.reward_code = state["reward_code"]
        self.lost_batches = state["lost_batches"]
        self.last = msgspec.convert(state["last"], LastBatchChosen | None)
        self._expect(msgspec.convert(state["length"], LengthEstimated | None))
        self._set_costs(msgspec.convert(state["costs"], MeasuredCosts | None))
        self._set_comparing(tuple(state["comparing"]))
        self.methods.load_state_dict(PromptMethod, state)
        self.rejected = msgspec.convert(state["rejected"], RejectedAnswers)
        self.unscorable = msgspec.convert(state["unscorable"], UnscorableRows)
        self._set_evaluation_size(msgspec.convert(state["evaluation_size"], EvaluationSize))
        self.stops.load_state_dict(state["stops"])
        self.categories.load_state_dict(state["categories"])

    def continue_from(self, before: RunState) -> None:
        """Take over the state of a run that had another configuration until now. Batches that are planned keep their
        prompts and their numbers of rollouts."""
        self.load_state_dict(before.state_dict() | {"length": None})
        if self.config.eval.prompts != before.config.eval.prompts or not self.config.eval.fit_to_time:
            self._set_evaluation_size(EvaluationSize())
        same_prompts = self.evaluation.prompts == before.evaluation.prompts
        if not same_prompts or evaluation_settings(self.config) != evaluation_settings(before.config):
            change_measure(self)
        if not spent(self, self.seconds).reached(self.config.run):
            self.last = None
        if self.allocator.committed_steps == self.steps < before.steps:  # it is to end where it stands
            abandon_evaluations(self)
            evaluate_if_due(self, self.steps, self.newest_version)
        if self.allocator.planner.capabilities.two_stage != before.allocator.planner.capabilities.two_stage:
            # A visit that was begun in one stage cannot end in two, nor the other way round.
            self.allocator.redo_uncommitted()
            self.owners = {rollout_id: owner for rollout_id, owner in self.owners.items() if is_evaluation(rollout_id)}

    def forget_rewards(self, fresh: RunState) -> None:
        """Discard the uncommitted batches and all that was learned from rewards. `fresh` is a new state of this run."""
        self.allocator.forget_rewards(fresh.allocator)
        self.owners = {rollout_id: owner for rollout_id, owner in self.owners.items() if is_evaluation(rollout_id)}
        self.rejected, self.stops, self.categories = fresh.rejected, fresh.stops, fresh.categories
        self.flaky.load_state_dict([])
        self.unscorable = fresh.unscorable
        self.methods.load_state_dict(PromptMethod, fresh.methods.state_dict(PromptMethod))
        self.record.forget_rewards()
        if self.allocator.committed_steps < self.steps or not spent(self, self.seconds).reached(self.config.run):
            self.last, self.ended = None, False
        change_measure(self)

    # --- internal ---

    @contextmanager
    def _deciding(self, decider: DecisionRecorder | DecisionReplay) -> Iterator[None]:
        planner = self.allocator.planner
        self._decider = planner.decider = decider
        try:
            yield
        finally:
            self._decider, planner.decider = None, planner

    @contextmanager
    def _replaying(self, decisions: Sequence[Decided]) -> Iterator[None]:
        with self._deciding(replay := DecisionReplay(self.allocator.planner, decisions)):
            yield
        if replay.left:
            raise _other_configuration(f"{len(decisions)} decisions were made, now {len(replay.left)} fewer would be")

    @property
    def _samples(self) -> bool:
        """False once a budget has ended training, and while the first batch waits for its prior."""
        first = self.evaluation.current
        return not (self.last or (first and first.step == 0 and self._takes_prior))

    @property
    def _takes_prior(self) -> bool:
        """True if the first evaluation tells the acceptance rates of training."""
        return self.allocator.settings.learns and samples_alike(self.config) and not self.comparing

    def _set_comparing(self, comparing: tuple[str, ...]) -> None:
        self.comparing = comparing
        if comparing:
            self.allocator.planner.plan_whole_groups()

    def _grows(self, finished: EvalRound) -> bool:
        """Let the first evaluation go on with more prompts if there is time. Return whether it does."""
        size, before = self.evaluation_size, set(self.evaluation.prompts)
        size.grow(self.config, self.seconds, max(Counter(map(set_of, self._heldout)).values()))
        if self._decider:
            size = self._decider.evaluation_size(finished.step, size)
        self._set_evaluation_size(size)
        if size.growing:
            self.evaluation.extend(finished, [prompt for prompt in self.evaluation.prompts if prompt not in before])
        return size.growing

    def _gives_prior(self, finished: EvalRound) -> bool:
        return finished.step == 0 and self._takes_prior and finished.complete

    @property
    def _evaluates_truncated_last(self) -> bool:
        return self.allocator.settings.truncated_last

    def _set_costs(self, costs: MeasuredCosts | None) -> None:
        self.costs = costs
        adaptive = self.allocator.planner.capabilities.meets_target
        by_seconds = self.config.allocation.cost == "seconds" and not adaptive
        self.allocator.set_costs(costs.delays if costs else None, allocate=by_seconds)
        if costs and adaptive and self.methods.trains_by_advantage:
            self.allocator.planner.costs = costs.totals

    def _expect(self, length: LengthEstimated | None) -> None:
        self.length = length
        self.allocator.planner.steps = length.steps if length else self.config.run.steps

    def _tell(self, result: AttemptResult, effects: Effects) -> int | None:
        """Record an outcome. Return the last batch that may need the payload of this rollout, or None if none does."""
        rollout_id, attempt, outcome = result.rollout_id, result.attempt, result.outcome
        held_out, method = is_evaluation(rollout_id), self.methods.prompts
        item, kept = (self.evaluation if held_out else self.allocator).ledger.item(rollout_id), False
        if item is not None and item.attempt == attempt and isinstance(outcome, Scored):
            watch_reward(self, item, outcome, result)
        deadline = self.allocator.steps_of(item)[-1] if item and not held_out else 0
        if held_out:
            truncated_last = self._evaluates_truncated_last
            reception, finished = self.evaluation.tell(rollout_id, attempt, outcome, truncated_last=truncated_last)
            self.evaluation_size.see_verdict(self.seconds)
            if finished is not None and not (self.evaluation_size.growing and self._grows(finished)):
                finished.lower_stand_ins(self.record.heldout_floor)
                if self._gives_prior(finished):
                    take_prior(self.allocator, finished, self._prompts)
                self.categories.evaluated(finished)
                effects.evaluated.append(self.record.evaluated(finished, self.seconds, self.allocator.account))
                effects.problem = diagnose_evaluation(
                    self.record,
                    finished,
                    self.config.eval_sampling.max_tokens,
                    reward_problem(self.record, self.config),
                    self.config.verifier.overlong.mode,
                )
        else:
            tell_result = self.allocator.take(rollout_id, attempt, outcome)
            reception, kept = tell_result.reception, tell_result.kept
            if kept and item is not None and isinstance(outcome, Scored):
                self.categories.sampled(self.allocator.prompts.position[item.prompt], outcome)
                if method:
                    method.rollout_scored(item, outcome)
                if result.rejected:
                    self.rejected.observe(item.prompt, result.rejected)
            for group in tell_result.closed:
                self.stops.observe(self.allocator.prompts.position[group.prompt], group.reason)
                if method:
                    method.group_closed(group)
            if tell_result.closed:
                effects.cancel += tell_result.cancel
                effects.closed += tell_result.closed
                effects.unused += [(deadline, unused) for group in tell_result.closed for unused in group.unused]
        if reception is not Reception.ACCEPTED or item is None:
            return None
        self.owners.pop(rollout_id, None)
        if isinstance(outcome, JUDGED):
            watch_verdict(self, item, result, quarantine=self.config.verifier.quarantine_flaky)
        return deadline if kept else None


def _other_configuration(sign: str) -> StreamError:
    return StreamError(f"the journal does not fit the configuration: {sign}")
