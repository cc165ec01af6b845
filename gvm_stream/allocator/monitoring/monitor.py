"""`Monitor` holds all meters of an allocator, and feeds them with every committed batch."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import msgspec
import numpy as np

from gvm_stream.allocator.adaptive.rule import Adaptive
from gvm_stream.allocator.coefficients import rloo
from gvm_stream.allocator.costs import Costs, TimeModel
from gvm_stream.allocator.monitoring.by_acceptance import ByAcceptance
from gvm_stream.allocator.monitoring.calibration import Calibration
from gvm_stream.allocator.monitoring.census import Census, count_states, tokens_by_state
from gvm_stream.allocator.monitoring.explain import Explanation, explain
from gvm_stream.allocator.monitoring.gain import Gain, GainMeter
from gvm_stream.allocator.monitoring.same_cost import SpentGroup, UniformGroups, uniform_at_same_cost
from gvm_stream.allocator.monitoring.sampling import BatchSampling, VarianceMeter
from gvm_stream.allocator.monitoring.signal import SignalMeter
from gvm_stream.allocator.open_group import OpenBatch, OpenGroup
from gvm_stream.allocator.planner import GroupPlanner
from gvm_stream.allocator.prompts import Prompts
from gvm_stream.allocator.statistics.sampling_variance import GroupVariance, SampledGroup
from gvm_stream.allocator.types import ClosedGroup, PromptId, Scored

LateNorm = Callable[[int], float | None]
"""Maps a rollout id to the squared gradient norm that was reported after its verdict, if any."""


class Monitor:
    def __init__(self, planner: GroupPlanner, prompts: Prompts) -> None:
        self._planner, self._prompts = planner, prompts
        self.gain_meter = GainMeter()
        self.signal_meter = SignalMeter()
        self.costs: Costs | None = None
        self._timed = GainMeter(), SignalMeter()
        """The same two meters with seconds in place of tokens, for the batches whose `costs` were known."""
        self.calibration = Calibration()
        self.by_acceptance = ByAcceptance()
        self.variance = math.nan
        """Variance of the mean gradient of the newest committed batch, by its gradient norms and coefficients."""
        self.variance_target: float | None = None
        self.variance_meter = VarianceMeter()
        self.sampling: BatchSampling | None = None
        self._compared: list[SpentGroup] = []
        """The groups of the newest committed batch that `variance_meter` has counted."""
        self._spent = np.zeros((2, 0), np.int64)
        """The prompt and the tokens of each group of the newest committed batch."""

    def observe_batch(
        self, batch: OpenBatch, complete: Iterable[tuple[OpenGroup, ClosedGroup]], late_norm: LateNorm
    ) -> dict[int, GroupVariance]:
        """Measure a committed batch. `complete` has those of its groups that were not dropped. Under a variance target,
        return their variances by group number."""
        planner, variance, drawn, timed = self._planner, 0.0, [], []
        time = self.costs and planner.time_model(self.costs)
        unit, variances, target = planner.estimates.rewards.unit or 1, {}, batch.relative_target
        self._compared = []
        for group, closed in complete:
            norms = _norms(group, closed, late_norm)
            error = sum([member.coefficient**2 * norm for member, norm in zip(closed.members, norms, strict=True)])
            error = group.weight**2 * error / unit
            if target and norms:
                self._compared.append(spent := _spent_group(group, closed, norms, planner))
                variances[group.number] = _variances(group, spent, planner)
            variance += error
            drawn.append((closed, group.sampling_prob, 0.0))
            if group.shadow and group.target_rule and norms:  # it stands for a leave-one-out group
                squares = rloo(np.array([member.reward for member in closed.members])) ** 2
                error = group.weight**2 * float(squares @ norms) / unit
            self.gain_meter.observe(
                group.shadow, error + group.between_prompt_variance, group.tokens + self._group_cost(group)
            )
            if time:
                whole, per_rollout = self._seconds(time, group, closed)
                self._timed[0].observe(group.shadow, error + group.between_prompt_variance, whole)
                timed.append((closed, group.sampling_prob, per_rollout))
            self.by_acceptance.observe(closed, group.tokens)
            if not group.assisted:
                self.calibration.observe(closed, group.first)
        if planner.capabilities.curriculum:
            every = planner.settings.min_rollouts > 1 and not planner.capabilities.changes_groups
            graded, uniform = planner.settings.coefficient == "rloo", every * planner.control_share
            self.signal_meter.observe_batch(drawn, graded=graded, uniform=uniform)
            self._timed[1].observe_batch(timed, graded=graded, uniform=uniform)
        self.variance = variance / len(batch.groups) ** 2 if batch.groups else math.nan
        self.variance_target = batch.variance_target
        given, by_rule = planner.settings.variance_target, planner.capabilities.meets_target
        shown = given if by_rule and given else target  # not the higher one of a solved pool
        chosen, calibration = by_rule and not given, planner.variance_calibration
        self.variance_meter.observe(shown, [*variances.values()], chosen=chosen, calibration=calibration)
        if target and (given or by_rule) and batch.groups:
            uniform = sum(sum(one.uniform) for one in variances.values())
            self.variance_target = target * uniform / unit / len(batch.groups) ** 2
        return variances

    def observe_stops(self, groups: Sequence[tuple[OpenGroup, ClosedGroup]]) -> None:
        """Note the sizes and exits of all groups of a committed batch, and those that they have replaced."""
        self._spent = np.array([(group.prompt, group.tokens) for group, _ in groups], np.int64).reshape(-1, 2).T
        stops, sizes = Counter(closed.stop for _, closed in groups), [len(group.entries) for group, _ in groups]
        replaced = [group.first for group, _ in groups for _ in range(group.tried)]
        self.sampling = BatchSampling(
            rollouts=sum(sizes + replaced),
            fewest=min(sizes, default=0),
            most=max(sizes, default=0),
            stops=dict(stops + Counter(no_signal=len(replaced))),
        )

    def uniform_at_same_cost(self) -> UniformGroups | None:
        """Return the uniform groups that cost as much as the newest committed batch, by the costs that the policy
        plans with. None if `variance_meter` has counted none of its groups."""
        if not self._compared:
            return None
        planner = self._planner
        given = planner.policy.given_costs() if isinstance(planner.policy, Adaptive) else None
        costs = given or planner.costs or Costs(generated_token=1)
        return uniform_at_same_cost(self._compared, planner.time_model(costs))

    def gain(self) -> Gain:
        return (self.signal_meter if self._planner.gain_measure == "signal" else self.gain_meter).estimate()

    def time_gain(self) -> Gain:
        return self._timed[self._planner.gain_measure == "signal"].estimate()

    def census(self, version: int) -> Census:
        return Census(
            prompts=count_states(self._planner, self._prompts, version),
            skipped_tokens={state: round(tokens) for state, tokens in self._planner.draw.skipped_tokens.items()},
            calibration_error=self.calibration.error(),
            variance=None if math.isnan(self.variance) else self.variance,
            variance_target=self.variance_target,
            sampling=self.sampling,
            curriculum_strength=self._planner.curriculum_strength,
            spent_tokens=tokens_by_state(self._planner, self._spent[0], self._spent[1], version),
        )

    def effective_prompts(self) -> float:
        """Return Kish's effective number of prompts, by the groups that each has had."""
        groups = self._planner.estimates.groups(np.arange(len(self._prompts.ids))).astype(np.float64)
        return float(groups.sum() ** 2 / max(groups @ groups, 1))

    def graded_variances(self) -> dict[int, float]:
        """Return `Grades.within` of the sampled prompts by position; nothing unless graded rewards are trained on."""
        sampled = np.flatnonzero(self._planner.estimates.groups(np.arange(len(self._prompts.ids))))
        grades = self._planner.grades(sampled)
        return {} if grades is None else dict(zip(sampled.tolist(), grades.within.tolist(), strict=True))

    def explain(self, prompt: PromptId, groups: Iterable[OpenGroup], version: int) -> Explanation:
        return explain(prompt, self._planner, self._prompts, groups, version)

    def state_dict(self) -> dict[str, Any]:
        return {
            "gain": msgspec.to_builtins(self.gain_meter),
            "signal": msgspec.to_builtins(self.signal_meter),
            "timed": msgspec.to_builtins([self.costs, *self._timed]),
            "calibration": msgspec.to_builtins(self.calibration),
            "by_acceptance": msgspec.to_builtins(self.by_acceptance),
        } | ({"variance": msgspec.to_builtins(self.variance_meter)} if self.variance_meter.target else {})

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.gain_meter = msgspec.convert(state["gain"], GainMeter)
        self.signal_meter = msgspec.convert(state.get("signal", {}), SignalMeter)
        costs, gain, signal = msgspec.convert(
            state.get("timed", [self.costs, {}, {}]), tuple[Costs | None, GainMeter, SignalMeter]
        )
        self.costs, self._timed = costs, (gain, signal)
        self.variance_meter = msgspec.convert(state.get("variance", {}), VarianceMeter)
        self.calibration = msgspec.convert(state.get("calibration", {}), Calibration)
        self.by_acceptance = msgspec.convert(state["by_acceptance"], ByAcceptance)

    def _seconds(self, time: TimeModel, group: OpenGroup, closed: ClosedGroup) -> tuple[float, float]:
        """Return the seconds of a group, and those of one of its rollouts in a group of the usual size."""
        prompt, rollouts = float(self._planner.estimates.prompt_tokens(np.array([group.prompt]))[0]), len(group.entries)
        tokens, trained = group.tokens / max(rollouts, 1), float(any(member.coefficient for member in closed.members))
        failures = trained - sum(member.coefficient > 0 for member in closed.members) / max(rollouts, 1)
        usual = time.seconds(prompt, time.group_size, tokens, trained, failures) / time.group_size
        return time.seconds(prompt, rollouts, tokens, trained, failures), usual

    def _group_cost(self, group: OpenGroup) -> float:
        """Return the cost of a group before its first rollout. It is 0 unless the policy chooses the number of prompts,
        because it makes no difference otherwise."""
        if not self._planner.capabilities.sets_prompt_count:
            return 0.0
        return float(self._planner.estimates.group_costs(np.array([group.prompt]))[0])


def _norms(group: OpenGroup, closed: ClosedGroup, late_norm: LateNorm) -> list[float]:
    """Return the squared gradient norms of a group's members. Tokens stand in for those that are not known."""
    norms = []
    for member in closed.members:
        entry = group.entries[member.index]
        assert isinstance(entry, Scored)
        norm = late_norm(member.rollout_id) if entry.grad_sq_norm is None else entry.grad_sq_norm
        norms.append(member.tokens if norm is None else norm)
    return norms


def _spent_group(group: OpenGroup, closed: ClosedGroup, norms: list[float], planner: GroupPlanner) -> SpentGroup:
    rows = [(member.coefficient, member.reward, member.accepted, member.weight) for member in closed.members]
    coefficients, rewards, won, weights = np.array(rows, float).T
    baseline = group.target_rule and group.target_rule.baseline
    return SpentGroup(
        closed,
        SampledGroup(coefficients, rewards, won > 0, closed.prior, weights, baseline.gap if baseline else 0.0),
        np.array(norms, float),
        prompt_tokens=float(planner.estimates.prompt_tokens(np.array([group.prompt]))[0]),
        unused_tokens=group.tokens_of(closed.unused),
    )


def _variances(group: OpenGroup, spent: SpentGroup, planner: GroupPlanner) -> GroupVariance:
    closed, sampled, squared, signal = spent.closed, spent.sampled, spent.norms, 0.0
    coefficients, baseline = sampled.coefficients, group.target_rule and group.target_rule.baseline
    if baseline and baseline.norm_ratio < 1 and closed.successes > 1:  # under a low baseline, S is a large part
        # Subsampling adds variance but no signal, and these coefficients have the mean squares of those before it.
        before = sampled._replace(coefficients=coefficients * np.sqrt([one.train_prob for one in closed.members]))
        signal = planner.repeated_signal(before, squared, np.array([member.tokens for member in closed.members]))
    return sampled.by_norms(squared, planner.settings.reference_rollouts, closed.weight, signal)
