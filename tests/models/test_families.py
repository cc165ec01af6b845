"""What sets model families apart: their logits, their caches, their positions, and the sizes of their embeddings."""

from __future__ import annotations

import numpy as np
import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file
from transformers import AutoConfig

from gvm_stream.errors import ConfigError, ModelError
from gvm_stream.learner.model import load_model
from gvm_stream.methods.distillation import UNKNOWN_LOGPROB
from gvm_stream.models import logprobs, packing
from gvm_stream.models.files import max_positions, text_settings
from gvm_stream.models.forward import response_logprobs
from gvm_stream.models.grad_norm import lm_head_grad_sq_norms
from gvm_stream.models.loading import skeleton
from gvm_stream.models.precision import _Float32Products
from gvm_stream.producers.engines.transformers.engine import TransformersEngine
from gvm_stream.producers.engines.transformers.slots import attends_to_all
from gvm_stream.runner.preflight import TESTED, preflight
from gvm_stream.sample import Sample
from tests.support.families import FAMILIES, TEXT, save_family
from tests.support.matrix.rows import Row
from tests.support.matrix.short_run import short_config, train_resume_reload
from tests.support.samples import exact_grad_sq_norms, sample, teacher_of
from tests.support.tiny_models import random_prompts, requests_for, run

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")


@torch.no_grad()
def learner_logprobs(model, request, completion):
    batch = packing.micro_batch([Sample.of(request.prompt_tokens, completion.tokens, completion.logprobs)])
    return response_logprobs(model, batch, request.temperature)[0].float().numpy()


def micro_batch(tokens):
    return packing.micro_batch([sample(tokens, 1)])


@pytest.mark.parametrize("chunk", [1 << 27, 640])
@pytest.mark.parametrize("family", ["Granite", "Gemma-2", "Phi-2"])
def test_scaled_capped_and_biased_logits_have_the_gradient_of_a_plain_pass(tmp_path, monkeypatch, family, chunk):
    monkeypatch.setattr(logprobs, "CHUNK", chunk)
    model, rows = load_model(str(save_family(family, tmp_path)), "float32", "cpu"), micro_batch(range(10, 30))
    found = response_logprobs(model, rows, 0.7)[0]
    plain = (model(rows.token_ids).logits[0, :-1] / 0.7).log_softmax(-1).gather(1, rows.token_ids[0, 1:, None])[:, 0]
    torch.testing.assert_close(found, plain)
    gradients = [torch.autograd.grad(one.sum(), list(model.parameters())) for one in (found, plain)]
    torch.testing.assert_close(*gradients, atol=1e-3, rtol=1e-4)


@pytest.mark.parametrize("method", ["exact", "sketch"])
def test_grad_sq_norms_follow_a_cap(method):
    torch.manual_seed(0)
    hidden, weight, tokens = torch.randn(6, 8), torch.randn(20, 8, requires_grad=True), torch.arange(6)
    total = (2 * (hidden @ weight.T / 2).tanh() / 0.7).log_softmax(-1).diagonal().sum()
    found = lm_head_grad_sq_norms(hidden, weight, tokens, [6], temperature=0.7, softcap=2.0, method=method)
    torch.testing.assert_close(found, exact_grad_sq_norms(total[None], [weight]))


def test_another_family_is_tried_before_a_run_and_by_the_learner(tmp_path, monkeypatch):
    config = short_config(Row(), tmp_path)
    transformers.CohereForCausalLM(transformers.CohereConfig(**TEXT)).save_pretrained(tmp_path / "model")
    preflight(config)
    monkeypatch.setattr(
        "gvm_stream.models.lm_head._scale_and_softcap", lambda model: (1, 0)
    )  # a scale by an unknown key
    with pytest.raises(ConfigError, match=r"CohereForCausalLM\) makes its logits by more than"):
        preflight(config)
    with pytest.raises(ModelError, match=r"CohereForCausalLM\) makes its logits by more than"):
        load_model(config.model.path, "float32", "cpu")


def test_the_families_that_are_not_tried_again_are_the_tested_ones(tmp_path):
    assert {text_settings(str(save_family(name, tmp_path / name)))["model_type"] for name in FAMILIES} == TESTED


@pytest.mark.parametrize("family", ["Mistral", "Gemma-3", "Qwen3.5", "LFM2", "gpt-oss"])
def test_the_general_path_follows_rows_that_come_and_go_and_new_weights(tmp_path, family):
    folders = [save_family(family, tmp_path / str(seed), seed) for seed in (0, 1)]
    settings = {"dtype": "float32", "device": "cpu", "kv_policy": "recompute", "seed": 0}
    engine = TransformersEngine(str(folders[0]), slots=4, max_length=64, end_tokens=range(6), **settings)
    requests = requests_for(random_prompts(12), max_tokens=24, temperature=0.8)
    for request in requests:
        engine.submit(request)
    ended = [completion for _ in range(9) for completion in engine.step()]
    engine.load_weights(folders[1] / "model.safetensors", 1)
    engine.abort(list(engine.progress())[-1:])
    ended += run(engine, []).values()
    assert len(ended) == 12
    assert any(len(completion.spans) == 2 for completion in ended)
    models = [load_model(str(folder), "float32", "cpu") for folder in folders]
    for completion in ended:
        for version, start, stop in completion.spans:
            expected = learner_logprobs(models[version], requests[completion.id], completion)
            np.testing.assert_allclose(completion.logprobs[start:stop], expected[start:stop], atol=1e-4)


def test_a_multimodal_checkpoint_keeps_its_own_names_and_its_processor(tmp_path):
    row = Row("Gemma-3")
    config, file = short_config(row, tmp_path), tmp_path / "model" / "model.safetensors"
    older = {name.replace("tower.", "tower.vision_model."): one.clone() for name, one in load_file(file).items()}
    save_file(older, file, {"format": "pt"})
    file.with_name("preprocessor_config.json").write_text('{"do_resize": true}')
    assert (
        train_resume_reload(row, tmp_path, config) / "preprocessor_config.json"
    ).read_text() == '{"do_resize": true}'


@pytest.mark.parametrize(
    ("rope", "expected"),
    [
        ({"type": "yarn", "factor": 4.0, "original_max_position_embeddings": 80}, 320),
        ({"rope_type": "llama3", "factor": 8.0, "original_max_position_embeddings": 20}, 100),
        ({"type": "longrope", "original_max_position_embeddings": 20}, 20),
        (None, 100),
    ],
)
def test_the_context_window_follows_the_scaling_of_positions(rope, expected):
    assert max_positions({"max_position_embeddings": 100, "rope_scaling": rope}) == expected


@pytest.mark.parametrize(("family", "last", "shared"), [("Llama", 127, 128), ("Qwen2", 191, 160)])
def test_a_teacher_with_other_padding_scores_the_tokens_that_both_have(tmp_path, family, last, shared):
    config = short_config(Row(family, teacher="teacher"), tmp_path, "learner.teacher_top_k=500")
    (scores,) = teacher_of(config).scores([micro_batch([5, last, 7])])
    assert sorted(scores.tokens[0].tolist()) == list(range(shared))
    torch.testing.assert_close(scores.logprobs.exp().sum(1), torch.ones(2))
    assert (scores.sampled == UNKNOWN_LOGPROB).tolist() == [last >= shared, False]


@pytest.mark.parametrize("bias", [False, True])
def test_products_in_float32_are_those_of_bfloat16(monkeypatch, bias):
    monkeypatch.setattr("gvm_stream.models.precision._BLOCK", 100)
    torch.manual_seed(0)
    layer, inputs = torch.nn.Linear(32, 8, bias).bfloat16(), torch.randn(4, 32).bfloat16()
    with _Float32Products():
        found = layer(inputs)
    torch.testing.assert_close(found, layer(inputs))


@pytest.mark.parametrize(
    ("overrides", "reason"),
    [
        (["learner.loss=rspo"], "has no routers"),
        (["learner.loss=nowhere:Loss"], "nowhere"),
        (["learner.optimizer=torch.optim:SparseAdam"], "cannot make a step"),
        (["learner.optimizer_options.eps=1"], "are for an optimiser that is given as"),
        (["learner.snr_scaling=0.5", "learner.measure_every=0"], "needs measurements"),
        (["sampling.max_tokens=500"], "context window of .* has 512"),
        (["producer.engine=vllm", "producer.engine_options.seed=1"], "seed cannot be set"),
        (["producer.engine=vllm", "producer.engine_options.hf_overrides.rope_theta=1"], "and not for the learner"),
        (["model.revision=v1"], "is for a name on the hub"),
        (["data.revision=v1"], "is for a name on the hub"),
        (["learner.teacher_revision=v1"], "is for a name on the hub"),
    ],
)
def test_what_would_end_a_process_or_have_no_effect_is_refused_before(tmp_path, overrides, reason):
    with pytest.raises(ConfigError, match=reason):
        preflight(short_config(Row(), tmp_path, *overrides))


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("kind", "attends"),
    [
        *((kind, True) for kind in ("llama", "qwen3", "qwen3_moe", "gpt2")),
        *((kind, False) for kind in ("recurrent_gemma", "falcon_h1", "jamba", "bamba", "zamba2", "nemotron_h")),
        *((kind, False) for kind in ("qwen3_next", "minimax", "granitemoehybrid", "mamba2", "rwkv", "xlstm")),
    ],
)
def test_recurrent_models_take_the_general_path_whatever_their_configuration_says(kind, attends):
    assert attends_to_all(skeleton(AutoConfig.for_model(kind)), 64) == attends
