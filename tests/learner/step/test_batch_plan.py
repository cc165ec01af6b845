from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from itertools import count, pairwise, product

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gvm_stream.allocator.arrays import Floats
from gvm_stream.errors import TrainingError
from gvm_stream.estimators.advantages import Allocated, Group, Grpo, Opob, Raft, Rloo, Shrunken
from gvm_stream.estimators.losses import Gvpo
from gvm_stream.learner.step.batch_plan import copies
from gvm_stream.learner.step.mini_batches import deal_rollouts
from gvm_stream.models.packing import PASS, padding_share
from gvm_stream.sample import Sample
from gvm_stream.stream.protocol.messages import TrainGroup, TrainRollout
from gvm_stream.stream.protocol.samples import decode_group
from tests.support.packing import pack
from tests.support.samples import sample, token_ids
from tests.support.train_groups import RLOO, float32, group, int32, planned, rollout


def row(length: int, response: int = 1, work: int = 0) -> Sample:
    return sample(range(1, length + 1), length - response, work, logprob=-0.5)


def test_each_group_is_centred_by_itself_whatever_its_size() -> None:
    mixed = group(1, rollout(1, 1.0), rollout(2, 0.0), rollout(3, 0.0))
    plan = planned([mixed, group(2, rollout(4, 1.0), rollout(5, 1.0))], RLOO, 1)
    assert [(r.rollout_id, r.advantage) for r in plan.rows] == [(1, 1.0), (2, -0.5), (3, -0.5)]
    assert plan.fates == {"trained": (1, 2, 3), "zero_signal": (4, 5), "stale": ()}
    assert plan.zero_signal_groups == 1


def test_rollouts_that_subsampling_has_left_out_have_their_own_disposition_and_change_no_weight() -> None:
    out, kept = (msgspec.structs.replace(rollout(3, 1.0), coefficient=0.0, left_out=True), {"coefficient": 0.75})
    mixed = group(1, msgspec.structs.replace(rollout(1, 1.0), **kept), msgspec.structs.replace(out, rollout_id=2))
    plan = planned([mixed, group(2, out)], replace(RLOO, advantage=Allocated()), 1)
    assert [(r.rollout_id, r.advantage * r.loss_weight) for r in plan.rows] == [(1, 0.75 / 2)]
    assert plan.fates == {"trained": (1,), "zero_signal": (), "stale": (), "left_out": (2, 3)}
    assert plan.zero_signal_groups == 0


def test_rollouts_without_signal_count_in_the_coefficients_of_the_others() -> None:
    groups = [group(1, rollout(1, 1.0), rollout(2, 0.0)), group(2, rollout(3, 1.0), rollout(4, 1.0))]
    assert [r.loss_weight for r in planned(groups, RLOO, 1).rows] == [0.25, 0.25]
    raft = replace(RLOO, advantage=Raft())
    assert [(r.rollout_id, r.loss_weight) for r in planned(groups[:1], raft, 1).rows] == [(1, 0.5)]


def test_masked_truncated_rollouts_count_in_the_baseline_but_not_in_the_loss_or_its_mean() -> None:
    members = [rollout(1, 1.0), rollout(2, 0.0), msgspec.structs.replace(rollout(3, 0.0), truncated=True)]
    plan = planned([group(1, *members)], replace(RLOO, aggregate="token_mean", mask_truncated=True), 1)
    assert [(r.rollout_id, r.advantage) for r in plan.rows] == [(1, 1.0), (2, -0.5)]
    assert sum(r.loss_weight * r.num_loss_tokens for r in plan.rows) == pytest.approx(1.0)


def test_split_groups_give_more_steps_than_prompts_whose_mean_is_the_batch() -> None:
    whole = group(1, *(rollout(number, number % 2) for number in range(1, 9)))
    plan = planned([whole], RLOO, 1)
    dealt = deal_rollouts([decode_group(whole)], plan, 4, seed=0)
    assert [len(step.rows) for step in dealt] == [2] * 4
    weights = {row.rollout_id: row.loss_weight / 4 for step in dealt for row in step.rows}
    assert weights == {row.rollout_id: row.loss_weight for row in plan.rows}


def test_dapo_trains_on_no_group_that_differs_in_its_penalties_alone() -> None:
    groups = [group(1, rollout(1, 0.0), rollout(2, -0.4)), group(2, rollout(3, 0.6), rollout(4, 0.0))]
    plan = planned(groups, replace(RLOO, advantage=Grpo(mixed_only=True)), 1)
    assert (plan.fates["trained"], plan.zero_signal_groups) == ((3, 4), 1)


def test_weights_of_prompts_reach_the_coefficients() -> None:
    groups = [
        group(1, rollout(1, 1.0), rollout(2, 0.0), weight=3.0),
        group(2, *(rollout(w, w % 2, 1) for w in range(3, 7))),
    ]
    assert [r.loss_weight for r in planned(groups, RLOO, 1).rows] == [3 / 8] * 2 + [1 / 16] * 4


def test_rollouts_that_the_allocator_left_out_are_not_trained_on() -> None:
    members = [rollout(1, 1.0, coefficient=0.5), rollout(2, 1.0), rollout(3, 0.0, coefficient=-0.5), rollout(4, 0.0)]
    plan = planned([group(1, *members)], replace(RLOO, advantage=Allocated()), 1)
    assert [(r.rollout_id, r.advantage * r.loss_weight) for r in plan.rows] == [(1, 0.5), (3, -0.5)]
    assert plan.fates == {"trained": (1, 3), "zero_signal": (2, 4), "stale": ()}


def test_what_a_rollout_was_allocated_stays_its_advantage_when_others_are_too_old() -> None:
    members = [
        rollout(1, 1.0, coefficient=1 / 3),
        rollout(2, 0.0, coefficient=-1 / 6),
        rollout(3, 0.0, lag=3, coefficient=-1 / 6),
    ]
    plan = planned([group(1, *members)], replace(RLOO, advantage=Allocated()), max_lag=2)
    assert [r.advantage for r in plan.rows] == [1.0, -0.5]
    assert [r.loss_weight for r in plan.rows] == [0.5, 0.5]


def test_the_prior_of_a_group_reaches_its_baseline() -> None:
    plan = planned([group(1, rollout(1, 1.0), prior=(1, 3))], replace(RLOO, advantage=Shrunken()), 1)
    assert [r.advantage for r in plan.rows] == [0.75]


def test_a_loss_may_want_rollouts_without_advantage_if_others_have_one() -> None:
    gvpo = replace(RLOO, loss=Gvpo())
    silent = group(2, rollout(3, 1.0), rollout(4, 1.0))
    plan = planned([group(1, rollout(1, 1.0), rollout(2, 0.0)), silent], gvpo, 1)
    assert [(r.rollout_id, r.advantage) for r in plan.rows] == [(1, 1.0), (2, -1.0), (3, 0.0), (4, 0.0)]
    assert (plan.fates["trained"], plan.zero_signal_groups) == ((1, 2, 3, 4), 1)
    assert planned([silent], gvpo, 1).rows == ()


def test_advantages_that_are_measured_get_whole_groups_but_those_without_signal() -> None:
    """The second rollout has the mean of the others, until measured."""
    members = [rollout(1, 1.0), rollout(2, 0.5), rollout(3, 0.0), rollout(4, 0.0, lag=9)]
    plan = planned([group(1, *members), group(2, rollout(5, 1.0))], replace(RLOO, advantage=Opob()), 1)
    assert plan.fates == {"trained": (1, 2, 3), "zero_signal": (5,), "stale": (4,)}
    assert [([s.rollout_id for s in of], g.rewards.tolist()) for g, of in plan.compared] == [([1, 2, 3], [1, 0.5, 0])]


class OfTheFirst(Rloo, frozen=True):
    def of_group(self, group: Group) -> Floats:
        return super().of_group(group)[:1]


def test_an_advantage_of_your_own_is_one_number_for_each_rollout() -> None:
    own = replace(RLOO, advantage=OfTheFirst())
    with pytest.raises(TrainingError, match=r"\(OfTheFirst\) gave an array of shape \[1\] for a group of 2 rollouts, "):
        planned([group(1, rollout(1, 1.0), rollout(2, 0.0))], own, max_lag=1)


def test_stale_rollouts_leave_the_group_before_its_advantages() -> None:
    fresh = (rollout(1, 1.0), rollout(2, 0.0, lag=2))
    old = (rollout(3, 0.0, lag=3), rollout(4, 0.0, lag=3))
    plan = planned([group(1, *fresh, *old)], RLOO, max_lag=2)
    assert plan.fates == {"trained": (1, 2), "zero_signal": (), "stale": (3, 4)}
    assert [r.advantage for r in plan.rows] == [1.0, -1.0]
    assert [r.loss_weight for r in plan.rows] == [0.5, 0.5]
    assert plan.lags == (0, 2, 3, 3)


def test_an_empty_response_changes_nothing_for_the_others() -> None:
    seven = [rollout(w, w % 2) for w in range(7)]
    with_empty = planned([group(1, *seven, rollout(7, 1.0, length=0))], RLOO, 1)
    without = planned([group(1, *seven)], RLOO, 1)
    assert [(r.advantage, r.loss_weight) for r in with_empty.rows] == [
        (r.advantage, r.loss_weight) for r in without.rows
    ]
    assert with_empty.fates["zero_signal"] == (7,)


def test_rows_hold_the_sampled_tokens_after_the_prompt() -> None:
    (first, _) = planned([group(1, rollout(1, 1.0), rollout(2, 0.0))], RLOO, 1).rows
    assert token_ids(first).tolist() == [1, 2, 3, 10, 11]
    assert first.prompt_ids.size == 3
    assert first.logprobs.tolist() == [-0.5, -0.5]


def test_micro_batches_align_responses_and_pad_on_the_right() -> None:
    (batch,) = pack([row(3, response=1), row(6, response=4)], 100)
    assert batch.token_ids.tolist() == [[1, 2, 3, 4, 5, 6], [1, 2, 3, 0, 0, 0]]
    assert batch.mask.tolist() == [[True] * 4, [True, False, False, False]]
    assert batch.logprobs.tolist() == [[-0.5] * 4, [-0.5, 0, 0, 0]]
    assert [index.tolist() for index in batch.index] == [[0, 0, 0, 0, 1], [0, 1, 2, 3, 0], [2, 3, 4, 5, 2]]


@given(st.lists(st.integers(2, 60), min_size=1, max_size=40), st.integers(1, 200))
def test_packing_keeps_every_row_and_the_token_limit(lengths: list[int], limit: int) -> None:
    rows = [row(length, work=work) for length, work in zip(lengths, count(), strict=False)]
    batches = pack(rows, limit)
    assert sorted(int((tokens != 0).sum()) for b in batches for tokens in b.token_ids) == sorted(lengths)
    assert all(b.token_ids.numel() <= limit or len(b.token_ids) == 1 for b in batches)
    total = sum(b.token_ids.numel() for b in batches)
    assert padding_share(batches) == pytest.approx((total - sum(lengths)) / total)


def test_rows_of_like_length_share_a_micro_batch() -> None:
    rows = [row(n) for n in (2, 100, 2, 100)]
    batches = pack(rows, 200)
    assert [tuple(b.token_ids.shape) for b in batches] == [(2, 100), (2, 2)]
    assert padding_share(batches) == 0


def test_a_little_padding_is_better_than_another_pass() -> None:
    few, many = ([row(20)] * n + [row(10)] * n for n in (PASS // 10, PASS // 10 + 1))
    assert [tuple(b.token_ids.shape) for b in pack(few, 10_000)] == [(24, 20)]
    assert [tuple(b.token_ids.shape) for b in pack(many, 10_000)] == [(13, 20), (13, 10)]


@given(st.lists(st.integers(2, 200), min_size=1, max_size=8), st.integers(100, 1000))
def test_no_other_split_takes_less_time(lengths: list[int], limit: int) -> None:
    found = [b.token_ids.shape for b in pack([row(length) for length in lengths], limit)]
    descending = sorted(lengths, reverse=True)
    costs = []
    for cuts in product([False, True], repeat=len(lengths) - 1):
        bounds = [0, *(i for i, cut in enumerate(cuts, start=1) if cut), len(lengths)]
        shapes = [(stop - first, descending[first]) for first, stop in pairwise(bounds)]
        if all(n == 1 or n * longest <= limit for n, longest in shapes):
            costs.append(sum(n * longest + PASS for n, longest in shapes))
    assert sum(n * longest + PASS for n, longest in found) == min(costs)


def test_responses_as_in_the_arithmetic_task_waste_a_tenth_at_most() -> None:
    """A step of 32 prompts with 8 rollouts, whose lengths go with the number of operations of the prompt."""
    random = np.random.default_rng(0)
    steps = random.choice(np.arange(1, 7), 32, p=1 / np.arange(1, 7) / np.sum(1 / np.arange(1, 7)))
    lengths = (4 + 2 * steps.repeat(8)) + np.minimum(80, 4 + 8 * steps.repeat(8) + random.integers(-3, 4, 256))
    rows = [row(int(length)) for length in lengths]
    assert padding_share(pack(rows, 4096)) < 0.1


def broken(
    tokens: bytes = int32(1, 2),
    logprobs: bytes = float32(-1, -1),
    spans: Sequence[tuple[int, int, int]] = ((0, 0, 2),),
    reward: float = 0.0,
    coefficient: float = 0.0,
) -> TrainRollout:
    return TrainRollout(
        rollout_id=8,
        reward=reward,
        tokens=tokens,
        logprobs=logprobs,
        spans=tuple(spans),
        truncated=False,
        lag=0,
        coefficient=coefficient,
    )


@pytest.mark.parametrize(
    ("bad", "complaint"),
    [
        (broken(logprobs=float32(-1)), "8 bytes of token ids and 4 bytes of log-probs"),
        (broken(tokens=b"123", logprobs=b"123"), "3 bytes of token ids"),
        (broken(logprobs=float32(-1, math.nan)), "of token 1 is nan"),
        (broken(logprobs=float32(-math.inf, -1)), "of token 0 is -inf"),
        (broken(reward=math.nan), "reward is nan"),
        (broken(coefficient=math.inf), "coefficient is inf"),
        (broken(spans=((0, 0, 1),)), "do not cover its 2 tokens"),
        (broken(spans=((0, 0, 1), (1, 0, 2))), "do not cover"),
        (broken(spans=((0, 0, 0), (1, 0, 2))), "do not cover"),
        (broken(spans=()), "do not cover"),
    ],
)
def test_a_rollout_that_breaks_the_protocol_is_named(bad: TrainRollout, complaint: str) -> None:
    with pytest.raises(TrainingError, match=f"group 5, rollout 8.*{complaint}"):
        planned([group(5, rollout(1, 1.0), bad)], RLOO, 1)


@pytest.mark.parametrize("weight", [0.0, -1.0, math.nan, math.inf])
def test_a_weight_that_is_no_weight_is_refused(weight: float) -> None:
    with pytest.raises(TrainingError, match="group 5 has weight"):
        planned([group(5, rollout(1, 1.0), weight=weight)], RLOO, 1)


@pytest.mark.parametrize("prior", [(0.0, 1.0), (1.0, math.nan), (math.inf, 1.0)])
def test_a_prior_that_is_no_distribution_is_refused(prior: tuple[float, float]) -> None:
    with pytest.raises(TrainingError, match=r"group 5 has prior .* two finite numbers above 0"):
        planned([group(5, rollout(1, 1.0), prior=prior)], RLOO, 1)


def test_a_group_without_a_prompt_is_refused() -> None:
    bare = TrainGroup(group=5, prompt="p", prompt_tokens=b"", weight=1.0, prior=(1, 1), rollouts=())
    with pytest.raises(TrainingError, match=r"group 5 \(p\) has 0 bytes of prompt tokens"):
        planned([bare], RLOO, 1)


def test_copies_are_equal_responses_that_chance_does_not_give() -> None:
    def response(work: int, tokens: list[int], logprob: float) -> TrainRollout:
        return msgspec.structs.replace(
            rollout(work, 0.0, len(tokens)), tokens=int32(*tokens), logprobs=float32(*[logprob] * len(tokens))
        )

    short, long = [5, 6], [*range(40)]
    likely = [response(work, short, -1.0) for work in range(4)]
    unlikely = [response(work, long, -1.0) for work in range(4, 7)]
    assert copies(decode_group(group(0, *likely))) == 0
    assert copies(decode_group(group(0, *likely, *unlikely))) == 2
    assert (
        copies(decode_group(group(0, response(0, long, -0.1), response(1, long, -0.1)))) == 0
    )  # a model that is sure of itself
