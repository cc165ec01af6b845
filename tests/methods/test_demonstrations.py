"""Worked solutions: what each method does with them, and that they count as nothing else than what they are."""

from __future__ import annotations

import math
from dataclasses import replace
from random import Random

import msgspec
import numpy as np
import pytest
import torch
from torch import Tensor

from gvm_stream.config import Config, DataSection, LearnerSection, ModelSection
from gvm_stream.estimators.advantages import Allocated, Group, Opob
from gvm_stream.estimators.demonstrations import DEMONSTRATIONS, Demonstrations, Egspo, Hapo
from gvm_stream.estimators.losses import LOSSES, Gvpo, Responses
from gvm_stream.estimators.routed import RoutedLoss
from gvm_stream.learner.trainer import Trainer
from gvm_stream.stream.protocol.messages import TrainGroup
from tests.support.plain import plain_settings
from tests.support.samples import token_ids
from tests.support.train_groups import RLOO, group, int32, planned, rollout
from tests.support.training import PROMPT, first_gradient, make_config, make_model, score, train
from tests.support.training import group as scored_group
from tests.support.training import rollout as scored_rollout


def of_rewards(*rewards: float, prior: tuple[float, float] = (1.0, 1.0)) -> Group:
    n = len(rewards)
    return Group(np.array(rewards), np.ones(n), np.zeros(n), n, prior)


def shown(group: TrainGroup, *solution: int) -> TrainGroup:
    return msgspec.structs.replace(group, solution=int32(*solution))


def below(rate: float, successes: int, failures: int) -> float:
    """P(X < rate) for X ~ Beta(successes, failures): that of at least so many successes in s + f - 1 trials."""
    n = successes + failures - 1
    return sum(math.comb(n, k) * rate**k * (1 - rate) ** (n - k) for k in range(successes, n + 1))


@pytest.mark.parametrize(("prior", "failures", "rate"), [((1, 1), 2, 0.5), ((6, 2), 1, 0.5), ((4, 4), 4, 0.25)])
def test_hapo_shows_a_solution_as_often_as_the_posterior_says_the_prompt_is_hard(
    prior: tuple[int, int], failures: int, rate: float
) -> None:
    failed, random = of_rewards(*[0.0] * failures, prior=prior), Random(0)
    share = np.mean([Hapo(rate=rate).weight(failed, 0, random) for _ in range(10_000)])
    assert share == pytest.approx(below(rate, prior[0], prior[1] + failures), abs=0.02)


def test_hapo_leaves_groups_with_enough_successes_alone() -> None:
    hard = (1e-3, 1e3)
    assert [Hapo().weight(of_rewards(*r, prior=hard), 0, Random(0)) for r in ((0, 0), (0, 1))] == [1, 0]
    few = Hapo(successes=1)
    assert [few.weight(of_rewards(*r, prior=hard), 0, Random(0)) for r in ((0, 1), (1, 1))] == [1, 0]


def test_hapo_makes_a_solution_one_more_rollout_of_a_failed_group() -> None:
    failed = shown(group(3, rollout(1, 0.0), rollout(2, 0.0), prior=(1e-3, 1e3)), 20, 21, 22)
    plan = planned([failed], RLOO, 1, shown="hapo")
    assert [(r.advantage, r.loss_weight) for r in plan.rows] == [(-0.5, 1 / 3), (-0.5, 1 / 3), (1.0, 1 / 3)]
    assert token_ids(plan.rows[-1]).tolist() == [1, 2, 3, 20, 21, 22]
    assert plan.fates == {"trained": (1, 2), "zero_signal": (), "stale": ()}
    assert plan.zero_signal_groups == 0


def test_a_solution_beside_allocated_coefficients_has_its_reward_as_advantage() -> None:
    failed = shown(group(3, rollout(1, 0.0), rollout(2, 0.0, lag=5), prior=(1e-3, 1e3)), 20)
    plan = planned([failed], replace(RLOO, advantage=Allocated()), 1, shown="hapo")
    assert [(r.advantage, r.loss_weight) for r in plan.rows] == [(1.0, 0.5)]
    assert plan.fates == {"trained": (), "zero_signal": (1,), "stale": (2,)}


def test_dypo_is_supervised_without_success_and_reinforcement_otherwise() -> None:
    failed, mixed = (
        shown(group(g, rollout(2 * g, reward), rollout(2 * g + 1, 0.0)), 20, 21) for g, reward in ((1, 0.0), (2, 1.0))
    )
    plan = planned([failed, mixed], RLOO, 1, shown="dypo", strength=0.5)
    assert [(r.group_id, r.advantage) for r in plan.rows] == [(1, 0.5), (2, 1.0), (2, -1.0)]
    assert plan.fates["zero_signal"] == (2, 3)


def test_a_solution_beside_a_group_without_signal_does_not_make_its_rollouts_comparable() -> None:
    failed = shown(group(1, rollout(1, 0.0)), 20)
    plan = planned([failed], replace(RLOO, advantage=Opob()), 1, shown="dypo")
    assert ([r.advantage for r in plan.rows], plan.compared) == ([1.0], ())


def test_egspo_shows_solutions_in_its_first_batches_only() -> None:
    solved = shown(group(1, rollout(1, 1.0)), 20)
    assert [len(planned([solved], RLOO, 1, step, "egspo", warm_up=2).rows) for step in range(4)] == [1, 1, 0, 0]


def test_egspo_damps_all_tokens_but_those_with_the_highest_entropy_of_each_response() -> None:
    entropies = torch.tensor([[0.1, 0.9, 0.5, 0.3, 0.2], [0.0, 0.4, 0.0, 0.0, 0.0]])
    mask = torch.tensor([[True] * 5, [True, True, False, False, False]])
    zeros = torch.zeros(2, 5)
    responses = Responses.of(zeros, zeros, mask, torch.ones(2, 1), zeros[:, :1])
    gated = Egspo(share=0.4, damping=0.25).gated(torch.full((2, 5), 8.0), responses, entropies)
    assert gated[0].tolist() == [2, 8, 8, 2, 2]
    assert gated[1, :2].tolist() == [2, 8]


@pytest.mark.parametrize("solution", [(), (20,) * 101])
def test_a_prompt_without_a_solution_that_fits_has_no_demonstration(solution: tuple[int, ...]) -> None:
    failed = shown(group(1, rollout(1, 0.0)), *solution)
    assert planned([failed], RLOO, 1, shown="dypo").rows == ()


def supervised_gradient(solution: list[int]) -> Tensor:
    """Of -log pi(solution), with the names of the parameters in order."""
    model = make_model()
    logits = model(input_ids=torch.tensor([PROMPT + solution])).logits[0, len(PROMPT) - 1 : -1]
    torch.nn.functional.cross_entropy(logits, torch.tensor(solution), reduction="sum").backward()
    gradients = {name: p.grad for name, p in model.named_parameters()}
    return torch.cat([g.flatten() for name in sorted(gradients) if (g := gradients[name]) is not None])


@pytest.mark.parametrize(
    "loss",
    sorted(name for name, loss in LOSSES.classes.items() if not loss.needs_lesson and not issubclass(loss, RoutedLoss)),
)
def test_with_any_loss_the_gradient_of_a_solution_is_the_supervised_one(loss: str) -> None:
    model, solution = make_model(), [4, 5, 6]
    learner = plain_settings(LearnerSection, loss=loss, demonstrations="dypo", max_grad_norm=1e9)
    data = DataSection(train="-", solution_column="solution")
    trainer = Trainer(
        msgspec.structs.replace(make_config(plain_settings(LearnerSection)), learner=learner, data=data), model
    )
    failed = scored_group(0, scored_rollout(model, 0, [7, 8], 0.0))
    result = train(trainer, shown(failed, *solution))
    assert result.trained
    found, expected = first_gradient(trainer), supervised_gradient(solution) / 2  # the share of one of two responses
    if loss == "delightful":  # its gate weighs the tokens
        assert torch.cosine_similarity(found, expected, dim=0) > 0.9
    else:
        scale = Gvpo().beta if loss == "gvpo" else 1.0  # at the sampling policy, as for rollouts
        torch.testing.assert_close(found, scale * expected, rtol=1e-3, atol=1e-5)


def test_all_tokens_of_a_solution_count_beside_rollouts_with_an_advantage_for_each_token() -> None:
    def gradient(advantage: str) -> torch.Tensor:
        model = make_model()
        learner = plain_settings(
            LearnerSection, advantage=advantage, demonstrations="dypo", max_grad_norm=1e9, measure_every=0
        )
        data = DataSection(train="-", solution_column="solution")
        trainer = Trainer(
            msgspec.structs.replace(make_config(plain_settings(LearnerSection)), learner=learner, data=data), model
        )
        mixed = scored_group(0, scored_rollout(model, 0, [7, 8], 0.0), scored_rollout(model, 1, [5, 9], 1.0))
        failed = scored_group(1, scored_rollout(model, 2, [7, 8], 0.0))
        assert train(trainer, mixed, shown(failed, 4, 5, 6)).trained
        return first_gradient(trainer)

    # With a single other rollout, the baselines of both are its reward.
    torch.testing.assert_close(gradient("otb"), gradient("rloo"), rtol=1e-4, atol=1e-6)


def test_a_solution_counts_in_no_figure_of_what_was_sampled() -> None:
    model = make_model()
    mixed = scored_group(0, scored_rollout(model, 0, [4, 5], 1.0, off_by=0.25), scored_rollout(model, 1, [6], 0.0))
    data = DataSection(train="-", solution_column="solution")

    def stats(demonstrations: str, options: dict[str, int]) -> dict[str, object]:
        learner = plain_settings(
            LearnerSection,
            demonstrations=demonstrations,
            demonstrations_options=options,
            energies="lm_head",
            ess_scaling=1.0,
        )
        config = msgspec.structs.replace(make_config(plain_settings(LearnerSection)), learner=learner, data=data)
        result = train(Trainer(config, make_model()), shown(mixed, 9, 9, 9, 9))
        assert set(result.energies) == {0, 1}
        names = ("mismatch", "effective_sample_size", "kl", "entropy", "response_tokens", "reward_mean")
        return {name: getattr(result.stats, name) for name in names}

    assert stats("egspo", {"warm_up": 1}) == stats("none", {})


def test_a_batch_of_nothing_but_a_solution_is_trained_on() -> None:
    model = make_model()
    before = score(model, [9, 9]).sum()
    learner = plain_settings(LearnerSection, lr=1e-2, demonstrations="dypo", ess_scaling=1.0)
    data = DataSection(train="-", solution_column="solution")
    trainer = Trainer(
        msgspec.structs.replace(make_config(plain_settings(LearnerSection)), learner=learner, data=data), model
    )
    result = train(trainer, shown(scored_group(0, scored_rollout(model, 0, [7, 8], 0.0)), 9, 9))
    assert (result.trained, result.fates["trained"], result.fates["zero_signal"]) == (True, (), (0,))
    assert score(model, [9, 9]).sum() > before


@pytest.mark.parametrize(
    ("learner", "column", "complaint"),
    [
        ({"demonstrations": "hapo"}, "", 'learner.demonstrations = "hapo" needs data.solution_column'),
        ({"demonstrations": "happo"}, "s", 'learner.demonstrations = "happo" is unknown; there are dypo, egspo, hapo'),
        (
            {"demonstrations": "hapo", "demonstrations_options": {"rate": 2}},
            "s",
            'demonstrations_options.rate: Expected `float` <= 1.0; "hapo" has rate, successes',
        ),
    ],
)
def test_what_cannot_be_configured_says_why(learner: dict[str, object], column: str, complaint: str) -> None:
    section = plain_settings(LearnerSection, **learner)
    with pytest.raises(ValueError, match=complaint):
        plain_settings(
            Config, model=ModelSection(path="-"), data=DataSection(train="-", solution_column=column), learner=section
        )


def test_a_method_of_your_own_is_found_by_its_path() -> None:
    made = DEMONSTRATIONS.make("tests.methods.test_demonstrations:Always", {})
    assert made.weight(of_rewards(1.0), 0, Random(0)) == 2.0


class Always(Demonstrations, frozen=True):
    def weight(self, group: Group, step: int, random: Random) -> float:
        return 2.0


def test_without_a_method_solutions_change_nothing() -> None:
    mixed = group(1, rollout(1, 1.0), rollout(2, 0.0))
    plans = [planned([g], RLOO, 1) for g in (mixed, shown(mixed, 20))]
    assert [[(r.rollout_id, r.advantage, r.loss_weight) for r in p.rows] for p in plans] == [
        [(1, 1, 0.5), (2, -1, 0.5)]
    ] * 2
