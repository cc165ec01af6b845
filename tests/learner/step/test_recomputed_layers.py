"""`learner.recompute_above_tokens`: long passes recompute some layers, and short ones none."""

import pytest
import torch
from transformers import LlamaConfig, LlamaForCausalLM

from gvm_stream.learner.model import checkpoint_layers
from tests.support.families import save_family
from tests.support.trees import assert_same, weight_change


@pytest.mark.parametrize(("tokens", "recomputed"), [(12, []), (14, [0]), (24, [0, 1]), (48, [0, 1, 2]), (50, range(4))])
def test_a_pass_recomputes_the_fewest_first_layers_that_keep_it_within_the_limit(tokens, recomputed):
    config = LlamaConfig(vocab_size=8, hidden_size=8, intermediate_size=8, num_hidden_layers=4, num_attention_heads=2)
    model, runs = LlamaForCausalLM(config), []
    checkpoint_layers(model, above_tokens=12)
    for number, layer in enumerate(model.model.layers):
        layer.mlp.register_forward_pre_hook(lambda *_, number=number: runs.append(number))
    model(input_ids=torch.zeros(2, tokens // 2, dtype=torch.int64), use_cache=False).logits.sum().backward()
    assert sorted(runs[4:]) == [*recomputed]


@pytest.mark.parametrize("lora_rank", [0, 4])
def test_training_gives_the_same_weights(tmp_path, lora_rank):
    folder = save_family("Llama", tmp_path)
    plain, limited = (
        weight_change(folder, trees=True, lora_rank=lora_rank, recompute_above_tokens=limit) for limit in (0, 60)
    )
    assert_same(limited.weights, plain.weights)
