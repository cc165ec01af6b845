"""The learner measures the KL of its updates, and finds the same learning rate however it computes."""

from __future__ import annotations

import copy
from contextlib import ExitStack, nullcontext

import msgspec
import numpy as np
import pytest
import torch

from gvm_stream.config import LearnerSection
from gvm_stream.learner.distributed.ranks import join_ranks
from gvm_stream.learner.distributed.sharding import shard
from gvm_stream.learner.learning_rate import probe_responses
from gvm_stream.learner.lora import add_adapter
from gvm_stream.learner.model import load_model
from gvm_stream.learner.trainer import Trainer
from gvm_stream.stream.protocol.samples import decode_group
from tests.support.effort import few
from tests.support.emulated_cuda import emulated_cuda
from tests.support.families import FAMILIES, save_family
from tests.support.plain import plain_settings
from tests.support.training import PROMPT, bits, make_config, make_model, varied_groups

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled, unavailable or uninitialized")


def trained(learner, batches=8, *, model=None, dtype="float32", ranks=None, **of_rollouts):
    trainer = Trainer(make_config(learner, dtype=dtype), model or make_model(), ranks)
    return [trainer.train(k, varied_groups(k, **of_rollouts), lambda: None).stats for k in range(batches)]


def exact_kl(before, after, groups, temperature):
    """KL per token, from all logits of one row at a time."""
    kl = []
    for response in (np.frombuffer(one.tokens, "<i4").tolist() for group in groups for one in group.rollouts):
        ids = torch.tensor([PROMPT + response[:-1]])
        with torch.no_grad():
            old, new = ((m(ids).logits[0, len(PROMPT) - 1 :] / temperature).log_softmax(-1) for m in (before, after))
        kl += (old.exp() * (old - new)).sum(-1).tolist()
    return np.mean(kl)


@pytest.mark.parametrize("temperature", [1.0, 0.6])
def test_the_kl_is_that_of_the_whole_distributions_on_the_batch_before(temperature):
    model = make_model()
    trainer = Trainer(make_config(plain_settings(LearnerSection, lr=3e-3), temperature=temperature), model)
    first = varied_groups(0, groups=4)
    assert trainer.train(0, first, lambda: None).stats.update_kl is None  # it has trained on all that there is
    before = copy.deepcopy(model)
    stats = trainer.train(1, varied_groups(1, groups=4), lambda: None).stats
    assert stats.update_kl == pytest.approx(exact_kl(before, model, first, temperature), rel=1e-3)


def test_the_likeliest_tokens_show_most_of_the_kl(monkeypatch):
    whole = trained(plain_settings(LearnerSection, lr=3e-3), 2)[1].update_kl
    monkeypatch.setattr("gvm_stream.learner.learning_rate.update_kl.TOP_K", 9)  # of 12, which are about equally likely
    assert 0.5 * whole < trained(plain_settings(LearnerSection, lr=3e-3), 2)[1].update_kl < whole


def test_the_measured_responses_are_of_other_prompts_than_the_update_and_of_bounded_length(monkeypatch):
    monkeypatch.setattr(probe_responses, "MAX_TOKENS", 3)
    groups = [decode_group(group) for group in varied_groups(0)]
    rows = probe_responses.ProbeResponses().beside(range(8), groups, seed=0)
    others = [one.response_ids[:3].tolist() for group in groups[8:] for one in group.rollouts]
    assert [row.response_ids.tolist() in others for row in rows] == [True] * 8


def test_the_log_probs_of_a_lagging_engine_do_not_count():
    learner = plain_settings(LearnerSection, lr=1e-3, loss_options={"weights": "none"})
    exact, off = (trained(learner, 3, **keys) for keys in ({}, {"off_by": 0.4, "lag": 1}))
    assert off[-1].mismatch > 0.3
    assert [stats.update_kl for stats in off] == [stats.update_kl for stats in exact]


def test_measuring_changes_no_update(monkeypatch):
    def weights():
        trainer = Trainer(
            make_config(plain_settings(LearnerSection, lr=1e-3, mini_batches=2), dtype="bfloat16"),
            model := make_model(),
        )
        measured = [trainer.train(k, varied_groups(k), lambda: None).stats.update_kl for k in range(2)]
        return measured, bits(trainer, model)

    measured, expected = weights()
    monkeypatch.setattr("gvm_stream.learner.learning_rate.measured_lr.MeasuredRate.is_due", lambda *_: False)
    assert all(measured)
    assert weights() == ([None, None], expected)


@pytest.mark.essential
@pytest.mark.parametrize("keys", [{}, {"mini_batches": 4}, {"optimizer": "muon"}, {"optimizer": "torch.optim:RAdam"}])
def test_a_measured_rate_meets_its_target(keys):
    stats = trained(plain_settings(LearnerSection, lr="auto", **keys))
    ratios = [one.update_kl / one.update_kl_target for one in stats[4:] if one.update_kl is not None]
    assert 1 / 3 < np.median(ratios) < 3


def coarse_model(lora_rank, dtype):
    """Its logits are large and alike, as those of Pythia, so that bfloat16 rounds their differences."""
    model = make_model()
    model.lm_head.weight.data += 2
    model.to(torch.bfloat16)
    if not lora_rank:
        return model.float()
    add_adapter(model.to(getattr(torch, dtype)), plain_settings(LearnerSection, lora_rank=lora_rank), None)
    return model


@pytest.mark.parametrize("lora_rank", [0, 4])
def test_the_rounding_of_bfloat16_does_not_lower_the_rate(lora_rank):
    learner = plain_settings(LearnerSection, lr="auto", mini_batches=2, lora_rank=lora_rank)
    models = {dtype: coarse_model(lora_rank, dtype) for dtype in ("float32", "bfloat16")}
    types = [one.dtype for one in models["bfloat16"].parameters()]
    exact, rounded = (trained(learner, model=model, dtype=dtype)[-1].lr for dtype, model in models.items())
    assert rounded == pytest.approx(exact, rel=0.3)
    assert [one.dtype for one in models["bfloat16"].parameters()] == types


@pytest.mark.parametrize("family", few(FAMILIES, ["Qwen3.5", "gpt-oss", "LFM2", "Gemma-3"]))
def test_an_adapter_on_bfloat16_weights_is_measured_in_float32_in_every_family(family, tmp_path):
    """This update is far below the rounding of bfloat16."""
    learner = plain_settings(LearnerSection, lr=1e-6, lora_rank=4, mini_batches=2, max_logprob_mismatch=100.0)
    torch.manual_seed(0)
    add_adapter(model := load_model(str(save_family(family, tmp_path)), "bfloat16", "cpu"), learner, None)
    assert 0 < trained(learner, 1, model=model, dtype="bfloat16")[0].update_kl < 1e-6


def test_a_model_that_is_bound_to_bfloat16_has_its_rounding_subtracted(monkeypatch):
    learner = plain_settings(LearnerSection, lr="auto", mini_batches=2)
    exact = trained(learner, model=coarse_model(0, "float32"))[-1].lr
    monkeypatch.setattr("gvm_stream.learner.learning_rate.update_kl.measures_in_float32", lambda *_: False)
    assert exact / 2 < trained(learner, model=coarse_model(0, "bfloat16"), dtype="bfloat16")[-1].lr < 2 * exact


def large_model_trained(way, monkeypatch):
    """Return the KL of the first measured update and the last rate, for bfloat16 values whose last bit is a thousand
    times the update. The model counts as one of 8 billion parameters, and its fitting rate is within their bounds."""
    model, dtype = make_model(), "float32" if way in ("float32", "TF32") else "bfloat16"
    for layer in model.model.layers:
        for matrix in (one for one in layer.parameters() if one.ndim == 2):
            matrix.data *= 10
    model.lm_head.weight.data *= 50
    model.to(torch.bfloat16).float()
    monkeypatch.setattr(type(model), "num_parameters", lambda _: 8 * 10**9)
    monkeypatch.setattr("gvm_stream.learner.learning_rate.target_kl.BatchShape.target_kl", 2e-9)
    learner, ranks = plain_settings(LearnerSection, lr="auto", mini_batches=2, max_logprob_mismatch=100.0), None
    batches = [varied_groups(k) for k in range(6)]
    with ExitStack() as stack:
        if way == "sharded":
            ranks = stack.enter_context(join_ranks("cpu", sharded=True))
            shard(model, ranks, "cpu", dtype)
        elif way != "float32":
            stack.enter_context(emulated_cuda("high"))
            model.to("cuda")
        trainer, precision = (
            Trainer(make_config(learner, dtype=dtype), model, ranks),
            torch.get_float32_matmul_precision(),
        )
        stats = [trainer.train(k, groups, lambda: None).stats for k, groups in enumerate(batches)]
        assert torch.get_float32_matmul_precision() == precision
    return stats[0].update_kl, stats[-1].lr


@pytest.mark.parametrize("way", ["TF32", "bfloat16", "sharded"])
def test_rounding_changes_neither_the_measured_kl_nor_the_rate_of_a_large_model(way, monkeypatch):
    exact = large_model_trained("float32", monkeypatch)
    assert large_model_trained(way, monkeypatch) == pytest.approx(exact, rel=0.2)


def test_the_emulated_gpu_misreads_such_an_update_in_tf32(monkeypatch):
    kl, _ = large_model_trained("float32", monkeypatch)
    monkeypatch.setattr("gvm_stream.learner.learning_rate.update_kl.full_precision", lambda *_: nullcontext())
    assert large_model_trained("TF32", monkeypatch)[0] != pytest.approx(kl, rel=0.8)


def test_a_given_rate_is_kept_and_warned_of_with_one_that_gets_no_warning():
    learner = plain_settings(LearnerSection, lr=0.2, max_logprob_mismatch=100.0)
    stats = trained(learner, 5)
    assert {one.lr for one in stats} == {0.2}
    advised = float(stats[-1].lr_warning.partition("about ")[2].split()[0])
    assert not trained(msgspec.structs.replace(learner, lr=advised))[-1].lr_warning
