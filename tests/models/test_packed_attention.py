"""Prefix trees with one call of flash attention a layer: on a GPU if there is one, and with a stand-in for it."""

import numpy as np
import pytest
import torch
from torch._dynamo.testing import CompileCounterWithBackend

from gvm_stream.config import LearnerSection
from gvm_stream.learner.trainer import Trainer
from gvm_stream.models import packed_attention, switches
from gvm_stream.models.loading import decoder_layers
from gvm_stream.models.packed_attention import paths_of
from gvm_stream.models.prefix_tree import PrefixTree
from gvm_stream.models.tree_attention import attends
from tests.support.devices import DEVICES, flash_attention_on_a_cpu
from tests.support.plain import plain_settings
from tests.support.training import first_gradient, make_config, make_model, train, varied_groups


@pytest.fixture(params=DEVICES)
def device(request, monkeypatch):
    monkeypatch.setattr(switches, "turned_off", set())
    if request.param == "cpu":
        flash_attention_on_a_cpu(monkeypatch)
    return torch.device(request.param)


def random_tree(seed):
    """Tokens come from so few that some sequences are equal, and some the beginning of another."""
    rng = np.random.default_rng(seed)
    prompts = [rng.integers(0, 2, rng.integers(1, 40), np.int32) for _ in range(3)]
    responses = (rng.integers(0, 2, rng.choice([1, 2, 30]), np.int32) for _ in range(1 + seed))
    return PrefixTree.of([np.concatenate([prompts[rng.integers(3)], response]) for response in responses])


@pytest.mark.parametrize("window", [None, 5])
def test_outputs_and_gradients_are_those_of_attention_to_the_ancestors(device, window):
    for seed in range(12):
        torch.manual_seed(seed)
        tree = random_tree(seed)
        nodes, ends, positions = (
            torch.as_tensor(one).to(device) for one in (range(len(tree)), tree.ends, tree.positions)
        )
        states = [torch.randn(1, heads, len(tree), 16).to(device).half().requires_grad_() for heads in (4, 2, 2)]
        found = packed_attention.packed_attention(paths_of(tree, device), *states, 0.3, window)
        mask = attends(nodes[:, None], nodes, ends, positions, window)
        expected = torch.nn.functional.scaled_dot_product_attention(
            *(one.double() for one in states), mask, scale=0.3, enable_gqa=True
        ).transpose(1, 2)
        of_output = torch.randn_like(found)
        results = ([one.half(), *torch.autograd.grad(one, states, of_output.to(one))] for one in (found, expected))
        torch.testing.assert_close(*results, atol=0.01, rtol=0.01)


def test_a_tree_whose_gathered_keys_would_be_huge_is_computed_by_blocks(device):
    prompt = np.zeros(packed_attention.MAX_KEYS // 4, np.int32)
    trees = (PrefixTree.of([np.append(prompt, 1 + number) for number in range(count)]) for count in (3, 5))
    assert [paths_of(tree, device) is None for tree in trees] == [False, True]


def trainer_on(device, model=None, **keys):
    learner = plain_settings(LearnerSection, lr=1e-6, max_logprob_mismatch=100, micro_batch_tokens=64, **keys)
    return Trainer(make_config(learner, dtype="bfloat16"), (model or make_model()).to(device))


def test_a_pass_makes_one_call_a_layer_and_has_the_gradient_of_rows(device, monkeypatch):
    calls, kernel = [], packed_attention.flash_attention
    monkeypatch.setattr(packed_attention, "flash_attention", lambda name: calls.append(name) or kernel(name))
    packed, rows, passes = trainer_on(device), trainer_on(device, prefix_trees=False), []
    packed._model.register_forward_hook(lambda *_: passes.append(torch.is_grad_enabled()))
    for trainer in (packed, rows):
        assert train(trainer, *varied_groups(0)).trained
    assert calls.count("backward") == sum(passes) * len(decoder_layers(packed._model)) > 0
    assert first_gradient(packed).dist(first_gradient(rows)) < 0.03 * first_gradient(rows).norm()


@pytest.mark.filterwarnings("ignore")
def test_a_model_that_cannot_be_compiled_trains_without(device, caplog):
    def broken(graph, inputs):
        raise NotImplementedError("no such kernel")

    model = make_model()
    decoder_layers(model)[0].compile(backend=broken)
    trainer = trainer_on(device, model, compile=True)
    with torch.compiler.set_stance("default"):  # which restores the stance
        trainer.warm_up()
        assert train(trainer, *varied_groups(0)).trained
    assert "has turned off learner.compile" in caplog.text


@pytest.mark.filterwarnings("ignore")
def test_layers_are_compiled_once_and_whole_before_the_first_batch(device):
    torch.compiler.reset()
    model, compiler = make_model(), CompileCounterWithBackend("aot_eager")
    for layer in decoder_layers(model):
        layer.compile(backend=compiler, dynamic=True, fullgraph=True)
    trainer = trainer_on(device, model, compile=True, measure_every=1)
    trainer.warm_up()
    compilations = compiler.frame_count
    assert all(parameter.grad is None for parameter in model.parameters())
    for seed in range(3):
        assert train(trainer, *varied_groups(seed, groups=4 + 5 * seed)).trained
    assert compiler.frame_count == compilations > 0
    torch.compiler.reset()
