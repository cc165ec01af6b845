"""The adaptive rule behind the calls of `BatchAllocator`, whose caller offers the prompts and sets their number."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec
import numpy as np

from gvm_stream.allocator.adaptive.exact_total import resized, with_total
from gvm_stream.allocator.adaptive.planner import AdaptivePlanner
from gvm_stream.allocator.adaptive.rule import TargetRule
from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.closing import close_group, learn
from gvm_stream.allocator.monitoring.monitor import Monitor
from gvm_stream.allocator.open_group import OpenBatch, OpenGroup, PlannedGroup
from gvm_stream.allocator.planner import Decision
from gvm_stream.allocator.policies import PromptStats
from gvm_stream.allocator.prompts import Prompts
from gvm_stream.allocator.selection.draw import Selection
from gvm_stream.allocator.types import ClosedGroup, Scored

POOL = 128
"""Number of recent prompts that those of a call are compared with, if the call has fewer."""
_Saved = tuple[int, int, float, tuple[float, float], bool, None, float, float, TargetRule, float]


class AdaptiveBatches:
    """Prompts are positions. The plan of a selected prompt is kept until its group is committed."""

    def __init__(self, planner: AdaptivePlanner, prompts: Prompts, seed: int) -> None:
        self._planner, self._prompts, self._seed = planner, prompts, seed
        self.monitor = Monitor(planner, prompts)
        self._plans: dict[int, PlannedGroup] = {}
        self._recent: list[int] = []
        self._draws = 0
        self._expected_at: list[int] = []
        """Policy version and binary magnitude of the pool for which the curriculum's gain was last predicted."""

    def select(self, asked: Ints, count: int, strata: Ints, version: int) -> Ints:
        """Return the indices of exactly `count` candidates."""
        order = (rng := self._begin_draw(version)).permutation(len(asked))  # the first ones become control groups
        stats, chosen = self._planner.prompt_stats(asked[order], version, rng), []

        def draw(odds: Floats, _: int, control_share: float) -> Selection:
            chosen.append(
                self._planner.draw_by_odds(
                    stats, odds, count=count, control_share=control_share, strata=strata[order], shares=None
                )
            )
            return chosen[0]

        self._keep(self._planner.plan_groups(stats, strata[order], draw))
        return np.sort(order[chosen[0].indices])

    def thin(self, asked: Ints, version: int) -> Ints:
        """Return the indices of the candidates that are drawn, each with its own probability."""
        stats, chosen = self._among_recent(asked, version, self._begin_draw(version)), []

        def draw(odds: Floats, _: int, control_share: float) -> Selection:
            probs, (as_control, as_usual) = odds / odds.max(), stats.rng.random((2, len(asked)))
            controls = np.flatnonzero(as_control < control_share * probs.mean())
            others = np.setdiff1d(np.flatnonzero(as_usual < probs[: len(asked)]), controls)
            chosen.append(indices := np.concatenate([controls, others]))
            found = Selection(indices, probs[indices] / probs.mean(), np.ones(len(indices)), len(controls))
            self._planner.count_skipped(found, stats, len(asked))
            return found

        self._keep(self._planner.plan_groups(stats, np.zeros(len(stats.prompts), np.int64), draw))
        return np.sort(chosen[0])

    def sizes(self, asked: Sequence[int], total: int | None, version: int) -> Ints:
        plans, settings = self._plans_of(asked, version), self._planner.settings
        if total is not None:
            limits = settings.min_rollouts, settings.max_rollouts
            plans = with_total(plans, total, 1, limits, np.random.default_rng((self._seed, self._draws, version)))
        return np.array([plan.rollouts for plan in plans])

    def commit(
        self, outcomes: dict[int, list[Scored | None]], tokens: Sequence[int], version: int
    ) -> tuple[ClosedGroup, ...]:
        """Learn from the outcomes of each prompt, with None for no verdict, and from the `tokens` of each."""
        planner, groups = self._planner, []
        for number, plan in enumerate(self._plans_of([*outcomes], version)):
            group = OpenGroup(number, version, resized(plan, len(own := outcomes[plan.prompt])))
            group.launch(*range(len(own)))
            for index, outcome in enumerate(own):
                group.record(index, outcome)
            group.tokens = tokens[number]
            closed = close_group(Decision(group, exit="all_ended"), self._prompts.ids[plan.prompt], planner, "", ())
            groups.append((group, closed))
        to_train = planner.for_training(tuple(closed for _, closed in groups))
        for group, _ in groups:
            self._plans.pop(group.prompt, None)
            learn(group, planner, self._prompts, version)
        batch = OpenBatch(number=version, min_version=version, groups=[*range(len(groups))])
        batch.relative_target = planner.relative_target
        variances = self.monitor.observe_batch(batch, groups, lambda _: None)
        self.monitor.observe_stops(groups)
        planner.observe(batch, groups, variances)
        planner.remember_rewards(groups)
        return to_train

    def state_dict(self) -> dict[str, Any]:
        planner = self._planner
        own = [*self._plans.values()], self._recent, self._draws, self._expected_at, planner.relative_target
        saved = msgspec.to_builtins([*own, planner.recent_rewards])
        return {"planner": planner.state_dict(), "monitor": self.monitor.state_dict(), "calls": saved}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        planner = self._planner
        planner.load_state_dict(state["planner"])
        self.monitor.load_state_dict(state["monitor"])
        plans, recent, self._draws, expected_at, planner.relative_target, rewards = state["calls"]
        self._plans = {plan[0]: PlannedGroup(*plan) for plan in msgspec.convert(plans, list[_Saved])}
        self._recent, self._expected_at = [*recent], [*expected_at]
        planner.recent_rewards = msgspec.convert(rewards, type(planner.recent_rewards))

    def _begin_draw(self, version: int) -> np.random.Generator:
        if self._expected_at != (now := [version, len(self._prompts.ids).bit_length()]):
            self._planner.expect_gain(self._prompts, version)
        self._expected_at, self._draws = now, self._draws + 1
        return np.random.default_rng((self._seed, self._draws, 5))

    def _keep(self, plans: Sequence[PlannedGroup]) -> None:
        self._plans |= {plan.prompt: plan for plan in plans}

    def _among_recent(self, asked: Ints, version: int, rng: np.random.Generator) -> PromptStats:
        """Return the estimates of these prompts, followed by those of recent others."""
        own = set(first := asked.tolist())
        pool = (first + [prompt for prompt in self._recent if prompt not in own])[: max(POOL, len(first))]
        self._recent = pool[:POOL]
        return self._planner.prompt_stats(np.array(pool), version, rng)

    def _plans_of(self, asked: Sequence[int], version: int) -> list[PlannedGroup]:
        """Return the plan of each prompt. Those that were not selected are planned now, as if all were sampled."""
        plans = {prompt: self._plans[prompt] for prompt in asked if prompt in self._plans}
        if others := [prompt for prompt in dict.fromkeys(asked) if prompt not in plans]:
            rng = np.random.default_rng((self._seed, version, others[0], 7))
            stats, ones = self._among_recent(np.array(others), version, rng), np.ones(len(others))
            every = Selection(np.arange(len(others)), ones, ones, 0)
            found = self._planner.plan_groups(
                stats, np.zeros(len(stats.prompts), np.int64), lambda *_: every, may_skip=False
            )
            plans |= zip(others, found, strict=True)
        return [plans[prompt] for prompt in asked]
