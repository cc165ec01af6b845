"""The learner computes for images what transformers computes from the processor's output."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest
import torch

from gvm_stream.config.file import parse_config
from gvm_stream.errors import ConfigError, ModelError
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.model import load_and_shard
from gvm_stream.methods import load_methods
from gvm_stream.methods.pgpo import Pgpo
from gvm_stream.models.forward import response_logprobs
from gvm_stream.models.packing import micro_batch
from gvm_stream.models.prefix_sharing import hook_attention
from gvm_stream.models.vision.encoder import VisionEncoder, encoder_modules
from gvm_stream.models.vision.hooks import layout_argument
from gvm_stream.models.vision.processor import PromptImages
from gvm_stream.sample import Sample
from tests.support.emulated_cuda import emulated_cuda
from tests.support.families import TOKENIZER
from tests.support.trees import assert_same, weight_change

PGPO = ["gvm_stream.methods.pgpo:Pgpo"]


def configured(seeing, methods=(), images=True, **learner):
    raw = {"run": {"dir": seeing.path, "methods": methods}, "data": {"train": "-", "images": images}}
    return parse_config(raw | {"model": {"path": seeing.path}, "learner": learner}, "test")


def loaded(seeing, **learner):
    hook_attention(model := load_and_shard(seeing.path, configured(seeing, **learner), Ranks()))
    return model


def samples(seeing):
    responses = np.array([[9, seeing.images.token_id, 11], [9, 12, 13]], np.int32)
    return [Sample.of(prompt, response) for prompt in seeing.prompts() for response in responses]


def test_rows_and_trees_have_the_log_probs_and_gradients_of_transformers(seeing):
    rows, model = samples(seeing), loaded(seeing, train_vision_encoder=True)

    def gradient(logprobs, of):
        return torch.cat([one.flatten() for one in torch.autograd.grad(logprobs.sum(), list(of.parameters()))])

    expected = torch.stack([seeing.logprobs(one.prompt_ids, one.response_ids) for one in rows])
    of_encoder = gradient(expected, encoder_modules(seeing.model))
    assert (expected[0] - expected[2]).abs().max() > 0.01
    for tree in (False, True):
        found = response_logprobs(model, micro_batch(rows, tree=tree), 1.0)
        torch.testing.assert_close(found, expected, atol=2e-5, rtol=0)
        assert_same(gradient(found, encoder_modules(model)), of_encoder)


@pytest.mark.parametrize("lora_rank", [0, 2])
@pytest.mark.parametrize("trained", [False, True])
def test_only_the_key_trains_the_encoder(seeing, lora_rank, trained):
    model = loaded(seeing, lora_rank=lora_rank, train_vision_encoder=trained)
    response_logprobs(model, micro_batch(samples(seeing)[:1]), 1.0).sum().backward()
    for part in encoder_modules(model):
        assert any(one.grad is not None and one.grad.any() for one in part.parameters()) == trained


def test_a_frozen_encoder_runs_once_for_an_image_in_many_passes(qwen):
    with patch.object(VisionEncoder, "_encode", autospec=True, side_effect=VisionEncoder._encode) as encode:
        weight_change(Path(qwen.path), trees=False, images=[0, 2], micro_batch_tokens=1, lora_rank=2, kl_coefficient=1)
    assert encode.call_count == 2


@pytest.mark.parametrize("keys", [{"methods": PGPO, "loss": "ppo_clip"}, {"train_vision_encoder": True}], ids=str)
def test_trees_on_a_gpu_take_the_steps_of_rows_on_a_cpu(families, keys):
    qwen = families["Qwen2.5-VL"]
    expected = weight_change(Path(qwen.path), trees=False, images=[0, 2, 3], **keys)
    with emulated_cuda():
        found = weight_change(Path(qwen.path), trees=True, images=[0, 2, 3], device="cuda", **keys)
    assert found.shared
    assert_same(found.weights, expected.weights, 2e-3)


def test_a_teacher_sees_the_images_or_is_refused(families, qwen):
    keys = {"trees": True, "images": [0, 2], "loss": "distill"}
    assert weight_change(Path(qwen.path), teacher=families["Qwen2.5-VL"].path, **keys).weights.any()
    with pytest.raises(ModelError, match="does not take images as"):
        weight_change(Path(qwen.path), teacher=str(TOKENIZER), **keys)
    with pytest.raises(ConfigError, match="is a server, which gets no images"):
        configured(qwen, loss="distill", teacher="http://127.0.0.1:1")


def test_prompts_of_another_processor_are_refused(qwen):
    smaller = PromptImages(qwen.path, {"size": {"shortest_edge": 256, "longest_edge": 1000}}, qwen.store.read)
    with pytest.raises(ModelError, match="other tokens of image"):
        list(smaller.spans(qwen.prompts()[0]))


@pytest.mark.parametrize(
    ("kwargs", "message"),
    [
        ({"max_pixel": 9}, r"'max_pixel'.*expected some of .*size"),
        ({"size": "big"}, "processor_kwargs = "),
        ({"max_image_size": {"longest_edge": 16}}, "expected image_seq_len = 1"),
    ],
)
def test_bad_settings_of_the_processor_are_named(families, kwargs, message):
    with pytest.raises(ConfigError, match=message):
        PromptImages(families["Idefics3"].path, kwargs)


def test_pgpo_compares_with_a_pass_that_does_not_attend_to_images(seeing):
    (method,) = load_methods(configured(seeing, PGPO), "all").learner
    method.setup(SimpleNamespace(model=(model := loaded(seeing))))
    rows = samples(seeing)[::2]
    for one, found in zip(rows, method.logprobs_without_images(micro_batch(rows, tree=True)), strict=True):
        ids = torch.tensor(one.token_ids).long()[None]
        logits = model(input_ids=ids, attention_mask=ids >= 0, **layout_argument(model, ids)).logits[0, -4:-1]
        torch.testing.assert_close(found, logits.log_softmax(-1)[range(3), ids[0, -3:]], atol=2e-5, rtol=0)


def test_pgpo_keeps_the_sum_of_a_response_and_favours_tokens_that_depend_on_images():
    log_ratio = torch.tensor([[0.0, -1.0, -2.0, -3.0], [0.0, 0.0, 0.0, 0.0], [-5.0, 0.0, 0.0, 0.0]])
    mask = torch.arange(4) < torch.tensor([[4], [3], [1]])
    # log(1 + k3) is 0, 0.3133, 0.7586 and 1.1151
    gated = torch.tensor([0, 0.3133 / 1.1151 / 0.4, 1 + 2 * (0.7586 / 1.1151 - 0.4) / 0.6, 3])
    expected = torch.cat([gated[None] / gated.mean(), mask[1:]])
    torch.testing.assert_close(Pgpo(None, None, None).weights(log_ratio, mask), expected, atol=1e-3, rtol=0)


@pytest.mark.parametrize(("images", "changed"), [([0], True), ([99], False)])
def test_pgpo_changes_the_gradient_only_of_prompts_with_images(qwen, images, changed):
    plain, weighted = (weight_change(Path(qwen.path), trees=True, images=images, methods=one) for one in ((), PGPO))
    assert ((plain.weights - weighted.weights).norm() > 1e-3 * plain.weights.norm()) == changed


@pytest.mark.parametrize("keys", [{"images": False}, {"loss": "gspo"}], ids=str)
def test_pgpo_is_refused_where_it_has_no_effect(qwen, keys):
    with pytest.raises(ConfigError, match="has Pgpo"):
        load_methods(configured(qwen, PGPO, **keys), "all")
