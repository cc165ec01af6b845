"""The adaptive rule behind the calls of `BatchAllocator`, whose caller offers the prompts and sets their number."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
import numpy as np

from gvm_stream.allocator.adaptive.exact_total import resized, with_total
from gvm_stream.allocator.adaptive.planner import AdaptivePlanner, Draw
from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.closing import close_group, learn, learn_from_batch
from gvm_stream.allocator.monitoring.monitor import Monitor
from gvm_stream.allocator.open_group import OpenBatch, OpenGroup, PlannedGroup, StoredPlan
from gvm_stream.allocator.planner import Decision
from gvm_stream.allocator.policies import PromptStats
from gvm_stream.allocator.prompts import Prompts
from gvm_stream.allocator.selection.draw import CALL_STREAM, Selection
from gvm_stream.allocator.types import Scored, Unscorable

POOL = 128
"""Number of recent prompts that those of a call are compared with, if the call has fewer."""
UNSELECTED_STREAM = 7
"""Number of the random stream for the plans of prompts that `select` has not chosen."""


class AdaptiveBatches:
    """Prompts are positions. The plan of a selected prompt is kept until its group is committed."""

    def __init__(self, planner: AdaptivePlanner, prompts: Prompts, monitor: Monitor, seed: int) -> None:
        self._planner, self._prompts, self._monitor, self._seed = planner, prompts, monitor, seed
        self._plans: dict[int, PlannedGroup] = {}
        self._recent: list[int] = []
        self._draws = 0
        self._expected_at: list[int] = []
        """Policy version and binary magnitude of the pool for which the curriculum's gain was last predicted."""

    def candidates_for(self, count: int) -> int:
        return self._planner.draw.candidates_for(count)

    def select(self, asked: Ints, count: int | None, strata: Ints, version: int) -> Ints:
        """Return the indices of exactly `count` candidates, or without it of those that `_thin` leaves."""
        if count is None:
            return self._thin(asked, version)
        rng = self._begin_draw(version)
        order = rng.permutation(len(asked))  # the first ones become control groups
        stats, strata = self._planner.prompt_stats(asked[order], version, rng), strata[order]

        def draw(odds: Floats, _: int, control_share: float) -> Selection:
            return self._planner.draw_by_odds(
                stats, odds, count=count, control_share=control_share, strata=strata, shares=None
            )

        return np.sort(order[self._plan_and_keep(stats, strata, draw)])

    def _thin(self, asked: Ints, version: int) -> Ints:
        """Return the indices of the candidates that are drawn, each with its own probability."""
        stats = self._among_recent(asked, version, self._begin_draw(version))

        def draw(odds: Floats, _: int, control_share: float) -> Selection:
            probs = odds / odds.max()
            as_control, as_usual = stats.rng.random((2, len(asked)))
            controls = np.flatnonzero(as_control < control_share * probs.mean())
            others = np.setdiff1d(np.flatnonzero(as_usual < probs[: len(asked)]), controls)
            indices = np.concatenate([controls, others])
            sampling_probs = probs[indices] / probs.mean()
            drawn = Selection(indices, sampling_probs, weights=np.ones(len(indices)), controls=len(controls))
            self._planner.count_skipped(drawn, stats, offered=len(asked))
            return drawn

        return np.sort(self._plan_and_keep(stats, np.zeros(len(stats.prompts), np.int64), draw))

    def sizes(self, asked: Sequence[int], total: int | None, version: int) -> Ints:
        plans, settings = self._plans_of(asked, version), self._planner.settings
        if total is not None:
            limits = settings.min_rollouts, settings.max_rollouts
            plans = with_total(plans, total, 1, limits, np.random.default_rng((self._seed, self._draws, version)))
        return np.array([plan.rollouts for plan in plans])

    def commit(self, groups: Mapping[int, Sequence[Scored | Unscorable]], version: int) -> list[tuple[float, Floats]]:
        """Learn from the outcomes of each prompt. Return its weight, and the coefficients of its scored rollouts."""
        planner, ended = self._planner, []
        for number, plan in enumerate(self._plans_of([*groups], version)):
            outcomes = groups[plan.prompt]
            group = OpenGroup(number, version, resized(plan, len(outcomes)))
            group.launch(*range(len(outcomes)))
            for index, outcome in enumerate(outcomes):
                group.record(index, outcome if isinstance(outcome, Scored) else None)
                group.tokens += outcome.tokens
            closed = close_group(Decision(group, exit="all_ended"), self._prompts.ids[plan.prompt], planner)
            ended.append((group, closed))
            learn(group, planner, self._prompts, version)
            self._plans.pop(plan.prompt, None)
        to_train = planner.for_training(tuple(closed for _, closed in ended))
        batch = OpenBatch(
            number=version, min_version=version, groups=[*range(len(ended))], relative_target=planner.relative_target
        )
        learn_from_batch(batch, ended, planner, self._monitor)
        return [(closed.weight, np.array([member.coefficient for member in closed.members])) for closed in to_train]

    def state_dict(self) -> dict[str, Any]:
        planner = self._planner
        own = [*self._plans.values()], self._recent, self._draws, self._expected_at, planner.relative_target
        saved = msgspec.to_builtins([*own, planner.recent_rewards])
        return {
            "recent": [],  # the stored format has the keys of `PolicyBatches` under every policy
            "selection": {"selector": None, "draws": 0, "offered": [], "weights": []},
            "adaptive": {"planner": planner.state_dict(), "monitor": self._monitor.state_dict(), "calls": saved},
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if "adaptive" not in state:  # it was saved under another policy
            return
        planner, saved = self._planner, state["adaptive"]
        planner.load_state_dict(saved["planner"])
        self._monitor.load_state_dict(saved["monitor"])
        plans, recent, self._draws, expected_at, planner.relative_target, rewards = saved["calls"]
        self._plans = {plan[0]: PlannedGroup(*plan) for plan in msgspec.convert(plans, list[StoredPlan])}
        self._recent, self._expected_at = [*recent], [*expected_at]
        planner.recent_rewards = msgspec.convert(rewards, type(planner.recent_rewards))

    def _begin_draw(self, version: int) -> np.random.Generator:
        if self._expected_at != (now := [version, len(self._prompts.ids).bit_length()]):
            self._planner.expect_gain(self._prompts, version)
        self._expected_at, self._draws = now, self._draws + 1
        return self._planner.rng(self._draws, CALL_STREAM)

    def _plan_and_keep(self, stats: PromptStats, strata: Ints, draw: Draw) -> Ints:
        """Keep the plans of the candidates that `draw` takes, and return their indices."""
        selections = []

        def noting_draw(odds: Floats, count: int, control_share: float) -> Selection:
            selections.append(draw(odds, count, control_share))
            return selections[0]

        self._plans |= {plan.prompt: plan for plan in self._planner.plan_groups(stats, strata, noting_draw)}
        return selections[0].indices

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
            rng = np.random.default_rng((self._seed, version, others[0], UNSELECTED_STREAM))
            stats, ones = self._among_recent(np.array(others), version, rng), np.ones(len(others))
            every = Selection(np.arange(len(others)), ones, ones, 0)
            found = self._planner.plan_groups(
                stats, np.zeros(len(stats.prompts), np.int64), lambda *_: every, may_skip=False
            )
            plans |= zip(others, found, strict=True)
        return [plans[prompt] for prompt in asked]
