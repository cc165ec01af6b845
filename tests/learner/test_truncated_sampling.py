"""With top-k, top-p or min-p, the learner trains the policy that was sampled from."""

from __future__ import annotations

from unittest.mock import patch

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from transformers import MinPLogitsWarper, TopKLogitsWarper, TopPLogitsWarper

from gvm_stream.config import LearnerSection
from gvm_stream.config.file import parse_config
from gvm_stream.errors import ConfigError
from gvm_stream.learner.trainer import Trainer
from gvm_stream.models import grad_norm
from gvm_stream.models.forward import response_logprobs
from gvm_stream.models.loading import load_base
from gvm_stream.models.logprobs import token_grad_sq_norms
from gvm_stream.models.packing import micro_batch
from gvm_stream.sample import KeptTokens, Sample
from gvm_stream.stream.protocol.kept_tokens import encode_kept
from tests.support import trees
from tests.support.emulated_cuda import emulated_cuda
from tests.support.families import save_family
from tests.support.plain import plain_settings
from tests.support.training import PROMPT, first_gradient, group, make_config, make_model, rollout, score, train
from tests.support.trees import METHODS

TEMPERATURE = 0.1
"""The logits of the tiny model are nearly equal."""
SAMPLED = 54
"""Number of tokens that `sharing_groups` uses."""


def responses(model, warper, before=(), length=3):
    """Yield every response that can be sampled, with the truncated distribution at each token. Even tokens end it."""
    logits = model(input_ids=torch.tensor([[*PROMPT, *before]])).logits[:, -1]
    logprobs = warper(None, logits / TEMPERATURE)[0].log_softmax(0)
    for token in logprobs.isfinite().nonzero()[:, 0].tolist():
        ends = length == 1 or token % 2 == 0
        for rest, later in [([], [])] if ends else responses(model, warper, (*before, token), length - 1):
            yield [token, *rest], [logprobs, *later]


@pytest.mark.parametrize(("kl", "distil"), [(0.0, False), (0.5, False), (1.0, True)])
@pytest.mark.parametrize("warper", [TopKLogitsWarper(3), TopPLogitsWarper(0.6), MinPLogitsWarper(0.5)], ids=type)
def test_the_expected_gradient_is_that_of_the_truncated_policy(warper, kl, distil, tmp_path):
    model, reference, random = make_model(), make_model(), np.random.default_rng(0)
    reference.lm_head.weight.data.mul_(0.5)
    reference.save_pretrained(save_family("Llama", tmp_path))  # beside a tokenizer
    groups, objective, entropies = [], 0, []
    for number, (tokens, rows) in enumerate(responses(model, warper)):
        table, places, reward = torch.stack(rows), (torch.arange(len(tokens)), tokens), random.uniform(0.5, 2)
        logits = reference(input_ids=torch.tensor([PROMPT + tokens])).logits[0, len(PROMPT) - 1 : -1].detach()
        other = (logits / TEMPERATURE).masked_fill(table.isinf(), -torch.inf).log_softmax(1)
        logprob = table[places].sum()
        if distil:  # of each token, given those before it, from the teacher's whole vocabulary
            gaps = (table - (logits / TEMPERATURE).log_softmax(1)).where(table.isfinite(), 0.0)
            objective -= logprob.exp().detach() * (table.exp() * gaps).sum()
        else:
            objective += logprob.exp() * (reward - kl * (logprob - other[places].sum()))
        entropies += torch.distributions.Categorical(logits=table).entropy().tolist()
        one = replace(
            rollout(model, number, tokens, reward),
            logprobs=table[places].detach().numpy().tobytes(),
            kept=encode_kept(KeptTokens.of([row.isfinite().nonzero()[:, 0].int().numpy() for row in rows])),
            coefficient=reward,
        )
        groups.append(replace(group(number, one, one), rollouts=(one,), weight=logprob.exp().item()))
    expected = torch.autograd.grad(-objective, [one for _, one in sorted(model.named_parameters())])
    learner = plain_settings(
        LearnerSection,
        advantage="allocated",
        aggregate="seq_sum",
        max_grad_norm=1e9,
        kl_coefficient=kl,
        kl_estimator="k1",
    )
    learner = replace(learner, loss="distill", teacher=str(tmp_path), kl_coefficient=0.0) if distil else learner
    config = make_config(learner, temperature=TEMPERATURE)
    trainer = Trainer(replace(config, model=replace(config.model, path=str(tmp_path))), model)
    stats = train(trainer, *groups).stats
    assert len(groups) > 3
    assert stats.mismatch < 1e-5
    assert stats.entropy == pytest.approx(np.mean(entropies), abs=1e-4)
    trees.assert_same(first_gradient(trainer), torch.cat([one.flatten() for one in expected]))


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    """Models with the whole vocabulary, and the same with the sampled tokens only."""
    folder = tmp_path_factory.mktemp("models")
    for family in ("Mistral", "Qwen3-MoE"):
        model, _ = load_base(str(save_family(family, folder / family)), "auto")
        model.resize_token_embeddings(SAMPLED)
        model.save_pretrained(save_family(family, folder / f"{family}-cut"))
    return folder


def with_kept(groups):
    def kept(one):
        sampled = [version >= 0 for version, start, stop in one.spans for _ in range(start, stop)]
        return encode_kept(KeptTokens.of([np.arange(SAMPLED * own, dtype=np.int32) for own in sampled]))

    return [replace(g, rollouts=tuple(replace(one, kept=kept(one)) for one in g.rollouts)) for g in groups]


CASES = {name: one for name, one in METHODS.items() if not {"teacher", "demonstrations", "entropy_bonus"} & one.keys()}
del CASES["advantage poise"]  # these read the whole vocabulary
QUICK = ("loss gvpo", "adapter and reference", "norms of rollouts", "turns with routers")


@pytest.mark.parametrize("case", [pytest.param(one, marks=() if one in QUICK else pytest.mark.long) for one in CASES])
def test_every_method_trains_as_if_the_model_had_the_kept_tokens_only(case, models):
    options = {"trees": True, "lora_rank": 4, **CASES[case]}
    family, made = "Qwen3-MoE" if options.get("loss") == "rspo" else "Mistral", trees.sharing_groups
    with patch.object(trees, "sharing_groups", lambda *seed, **turns: with_kept(made(*seed, **turns))):
        found = trees.weight_change(models / family, **options)
    expected = trees.weight_change(models / f"{family}-cut", **options)
    trees.assert_same(found.weights, expected.weights, 1e-3)
    torch.testing.assert_close(found.figures, expected.figures, rtol=3e-3, atol=3e-4)


def test_an_emulated_gpu_takes_the_steps_of_a_cpu(models, monkeypatch):
    made, options = trees.sharing_groups, {"trees": False, "energies": "lm_head", "advantage": "otb"}
    monkeypatch.setattr(trees, "sharing_groups", lambda *seed, **turns: with_kept(made(*seed, **turns)))
    with emulated_cuda():
        found = trees.weight_change(models / "Mistral", device="cuda", **options)
    trees.assert_same(found.weights, trees.weight_change(models / "Mistral", **options).weights, 2e-3)


def test_a_demonstration_keeps_the_whole_vocabulary_and_a_forced_token_has_no_gradient():
    model, tokens = make_model(), np.array([4, 5], np.int32)
    shown = Sample.of(np.array(PROMPT, np.int32), tokens)
    forced = replace(shown, kept=KeptTokens.of([tokens[:1], tokens[1:]]))
    found = response_logprobs(model, micro_batch([forced, shown]), 1.0)
    torch.testing.assert_close(found, torch.stack([torch.zeros(2), score(model, [4, 5])]))
    assert not any(one.any() for one in torch.autograd.grad(found[0].sum(), list(model.parameters())))


@pytest.mark.parametrize("method", ["exact", "sketch"])
def test_gradient_norms_are_those_of_the_truncated_policy(method, monkeypatch):
    monkeypatch.setattr(grad_norm, "TILE", 20)
    torch.manual_seed(0)
    hidden, weight = torch.randn(4, 3), torch.randn(12, 3, requires_grad=True)
    sets, tokens = [[0, 7, 11], [5], list(range(12)), [4, 5]], torch.tensor([7, 5, 2, 4])
    kept = torch.tensor([[0, 7, 11], [5, -1, -1], [-1, -1, -1], [4, 5, -1]])
    logits = 3 * (hidden @ weight.T / 3).tanh()
    logprobs = [row[token] - row[own].logsumexp(0) for row, token, own in zip(logits, tokens, sets, strict=True)]
    expected = [torch.autograd.grad(sum(logprobs[n : n + 2]), weight, retain_graph=True)[0].norm() for n in (0, 2)]
    found = grad_norm.lm_head_grad_sq_norms(hidden, weight, tokens, [2, 2], method=method, softcap=3, kept=kept)
    torch.testing.assert_close(found.sqrt(), torch.stack(expected))
    by_token = torch.autograd.grad(sum(logprobs), logits)[0].square().sum(1)
    torch.testing.assert_close(token_grad_sq_norms(hidden, weight, tokens, 1.0, 3, kept), by_token)


def test_a_loss_with_its_own_set_of_tokens_is_refused():
    raw = {"model": {"path": "-"}, "data": {"train": "-"}, "learner": {"loss": "pg_top_k", "teacher": "-"}}
    parse_config(raw, "test")
    with pytest.raises(ConfigError, match="over those of the sampler"):
        parse_config(raw | {"sampling": {"top_p": 0.9}}, "test")
