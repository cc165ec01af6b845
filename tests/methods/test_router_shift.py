"""Losses for mixtures of experts: what they are told of the routers, and what `rspo` makes of it."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
from torch import Tensor
from transformers import MixtralConfig, MixtralForCausalLM, PreTrainedModel

from gvm_stream.config import LearnerSection
from gvm_stream.errors import ConfigError
from gvm_stream.estimators.losses import Responses
from gvm_stream.estimators.routed import RoutedLoss, RoutedResponses, Rspo
from gvm_stream.learner.model import checkpoint_layers
from gvm_stream.learner.trainer import Trainer
from gvm_stream.methods import Forward
from gvm_stream.models.forward import response_states
from gvm_stream.sample import Sample
from tests.support.packing import pack
from tests.support.plain import plain_settings
from tests.support.samples import learner_of, sample, token_ids
from tests.support.tiny_models import tiny_model
from tests.support.training import good_and_bad, make_config, make_model


def mixture(family: str) -> PreTrainedModel:
    if family == "qwen3":
        return tiny_model("experts", 0).eval()
    torch.manual_seed(0)
    shape = MixtralConfig(
        vocab_size=64,
        hidden_size=16,
        intermediate_size=8,
        num_hidden_layers=2,
        num_attention_heads=2,
        num_key_value_heads=1,
        num_local_experts=4,
        num_experts_per_tok=2,
        initializer_range=0.2,
    )
    return MixtralForCausalLM(shape).eval()


def router_logprobs(model: PreTrainedModel, row: Sample) -> Tensor:
    """[layers, T, experts], where the response tokens of a row are predicted: what transformers itself reports."""
    with torch.no_grad():
        out = model(torch.from_numpy(token_ids(row).astype(np.int64))[None], output_router_logits=True)
    return torch.stack(out.router_logits)[:, row.prompt_ids.size - 1 : -1].log_softmax(-1)


@pytest.mark.parametrize("checkpointed", [False, True])
@pytest.mark.parametrize("family", ["qwen3", "mixtral"])
def test_the_shift_is_that_of_the_experts_that_were_chosen_before(family: str, checkpointed: bool) -> None:
    model = mixture(family)
    if checkpointed:
        checkpoint_layers(model)
    random = np.random.default_rng(0)
    rows = [
        sample(random.integers(4, 60, prompt + length), prompt, work)
        for work, (prompt, length) in enumerate([(3, 5), (6, 2), (1, 1)])
    ]
    (batch,) = pack(rows, 1000)
    passes, method = learner_of(make_config(plain_settings(LearnerSection, loss="rspo")), model)
    method.before_batch([[batch], []], lambda batch: response_states(model, batch))
    before = {row.rollout_id: router_logprobs(model, row) for row in rows}
    with torch.no_grad():
        for parameter in model.parameters():
            parameter += 0.05 * torch.randn_like(parameter)
    forward = Forward(batch, first_pass=False, seed=0)
    passes._forward(forward, {})
    forward.hidden_states.sum().backward()  # a checkpointed layer runs once more here
    found = forward.responses.router_shift
    for k, work in enumerate([one.rollout_id for one in batch.samples]):
        chosen = before[work].topk(2).indices
        shift = (router_logprobs(model, rows[work]) - before[work]).gather(2, chosen).abs().mean((0, 2))
        assert shift.min() > 1e-3
        torch.testing.assert_close(found[k, : len(shift)], shift, atol=1e-5, rtol=1e-4)


def one_response(ratios: list[float], shifts: list[float], advantage: float) -> tuple[RoutedResponses, Tensor]:
    logprobs = torch.tensor([[math.log(ratio) - 1 for ratio in ratios] + [0.0]]).requires_grad_()
    mask = torch.tensor([[True] * len(ratios) + [False]])
    column = torch.tensor([[advantage]])
    plain = Responses.of(logprobs, torch.where(mask, -1.0, 0.0), mask, column, column)
    return RoutedResponses.moved(plain, torch.tensor([[*shifts, 0.0]])), logprobs


def test_rspo_equals_a_worked_example() -> None:
    """Weights 1.2 * 0.9 = 1.08, 2 * 0.9 = 1.8 over the clip of 1.5, and 0.8 * 0.5, as exp(-3) is below the floor."""
    loss = Rspo(clip=math.log(1.5), floor=0.5)
    shifts = [-math.log(0.9), -math.log(0.9), 3.0]
    r, leaf = one_response([1.2, 2.0, 0.8], shifts, 2.0)
    expected = -2 * (1.08 * 1.5 * 0.4) ** (1 / 3)
    terms = loss.terms(r)
    assert terms.tolist() == [[pytest.approx(expected, rel=1e-5)]]
    (gradient,) = torch.autograd.grad(terms.sum(), leaf)
    torch.testing.assert_close(gradient[r.mask], torch.tensor([expected / 3, 0.0, expected / 3]))

    r, leaf = one_response([1.2, 2.0, 0.8], shifts, -2.0)  # now the last one is below 1 / 1.5, and no other is clipped
    expected = 2 * (1.08 * 1.8 / 1.5) ** (1 / 3)
    terms = loss.terms(r)
    assert terms.tolist() == [[pytest.approx(expected, rel=1e-5)]]
    (gradient,) = torch.autograd.grad(terms.sum(), leaf)
    torch.testing.assert_close(gradient[r.mask], torch.tensor([expected / 3, expected / 3, 0.0]))


class Recording(RoutedLoss, frozen=True):
    """The policy gradient, which writes down the shifts that it is given."""

    def terms(self, r: Responses) -> Tensor:
        SHIFTS.append(r.router_shift.max().item() if isinstance(r, RoutedResponses) else None)
        return -r.advantages * r.logprobs


SHIFTS: list[float | None] = []


def test_routers_are_compared_with_those_before_the_first_step_of_the_batch() -> None:
    SHIFTS.clear()
    for steps in (3, 1):
        model = mixture("mixtral")
        learner = plain_settings(
            LearnerSection, loss=f"{__name__}:Recording", mini_batches=steps, lr=1e-2, measure_every=0
        )
        groups = [good_and_bad(model, number) for number in range(3)]  # type: ignore[arg-type]
        assert Trainer(make_config(learner), model).train(0, groups, lambda: None).trained
    first, second, third, alone = SHIFTS
    assert first == pytest.approx(0, abs=1e-6)
    assert second is not None
    assert third is not None
    assert 1e-4 < second < third
    assert alone is None  # with one step there is nothing to compare, and no pass is wasted


def test_a_model_without_routers_is_refused() -> None:
    with pytest.raises(ConfigError, match=r'^learner.loss = "rspo" is for mixtures of experts, .* has no routers$'):
        Trainer(make_config(plain_settings(LearnerSection, loss="rspo")), make_model())
