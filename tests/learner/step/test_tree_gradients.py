"""A prefix tree gives the gradient of separate rows, with fewer tokens."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch._dynamo.utils import counters

from gvm_stream.models.loading import load_skeleton
from gvm_stream.models.prefix_sharing import TYPES, sharing_problem
from tests.support.effort import effort
from tests.support.families import FAMILIES, OTHER_FAMILIES, VISION_FAMILIES, save_family
from tests.support.trees import METHODS, assert_same, weight_change

RECURRENT = {"Qwen3.5", "Qwen3-Next", "LFM2"}
SHARING = [name for name in FAMILIES | OTHER_FAMILIES | VISION_FAMILIES if name not in RECURRENT]


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    return lambda name: folder / name if (folder / name).exists() else save_family(name, folder / name)


def assert_tree_equals_rows(folder, tolerance=3e-4, **options):
    tree, rows = (weight_change(folder, trees=trees, **options) for trees in (True, False))
    assert_same(tree.weights, rows.weights, tolerance)
    torch.testing.assert_close(tree.figures, rows.figures, rtol=10 * tolerance, atol=tolerance)
    assert tree.tokens < 0.7 * rows.tokens


@pytest.mark.parametrize("family", SHARING)
def test_every_family_has_the_gradient_of_rows(family, models):
    assert_tree_equals_rows(models(family), seed=SHARING.index(family))


def test_shared_tokens_are_those_that_rows_without_padding_compute_more(models):
    tree = weight_change(models("Mistral"), trees=True)
    rows = weight_change(models("Mistral"), trees=False, micro_batch_tokens=1)
    assert tree.shared == rows.tokens - tree.tokens > rows.shared == 0


def test_every_type_that_shares_is_tested(models):
    assert {load_skeleton(str(models(name))).config.get_text_config().model_type for name in SHARING} == TYPES


@pytest.mark.parametrize("case", METHODS)
def test_every_method_has_the_gradient_of_rows(case, models):
    options = {"mini_batches": 2, "seed": list(METHODS).index(case), **METHODS[case]}
    options |= {"teacher": str(models(options["teacher"]))} if "teacher" in options else {}
    assert_tree_equals_rows(models("Qwen3-MoE" if options.get("loss") == "rspo" else "Mistral"), **options)


@pytest.mark.essential
@settings(max_examples=effort(5, 20))
@given(
    family=st.sampled_from([name for name in FAMILIES if name not in RECURRENT]),
    options=st.fixed_dictionaries(
        {
            "seed": st.integers(0, 1000),
            "block": st.sampled_from([3, 16, 1000]),
            "micro_batch_tokens": st.integers(100, 600),
            "turns": st.booleans(),
            "gradient_checkpointing": st.booleans(),
            "lora_rank": st.sampled_from([0, 4]),
            "kl_coefficient": st.sampled_from([0.0, 0.2]),
        }
    ),
)
def test_any_batch_has_the_gradient_of_rows_with_any_settings(family, options, models):
    assert_tree_equals_rows(models(family), **options)


@pytest.mark.parametrize("lora_rank", [0, 4])
def test_in_bfloat16_a_tree_is_as_near_to_float32_as_rows_are(lora_rank, models):
    options = {"lora_rank": lora_rank, "gradient_checkpointing": True, "lr": 1e-3}
    exact = weight_change(models("Gemma-3"), trees=False, **options).weights
    tree, rows = (weight_change(models("Gemma-3"), trees=one, dtype="bfloat16", **options) for one in (True, False))
    assert (tree.weights - exact).norm() < min(1.5 * (rows.weights - exact).norm(), 0.1 * exact.norm())


@pytest.mark.stream
@pytest.mark.timeout(600)
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore:The .grad attribute")
def test_checkpointed_layers_are_compiled_around_the_attention_of_a_tree(models, monkeypatch):
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend=effort("aot_eager", "inductor")))
    torch.compiler.reset()
    before = counters["stats"]["unique_graphs"]
    compiled = weight_change(models("Llama"), trees=True, batches=2, compile=True, gradient_checkpointing=True)
    assert 2 <= counters["stats"]["unique_graphs"] - before <= 8
    assert_same(compiled.weights, weight_change(models("Llama"), trees=False, batches=2).weights)


@pytest.mark.parametrize("family", sorted(RECURRENT))
def test_recurrent_layers_keep_rows_also_in_a_teacher(family, models):
    assert "has layers other than attention" in sharing_problem(load_skeleton(str(models(family))))
    taught = {"teacher": str(models(family)), "loss": "distill"} if family == "LFM2" else {}
    policy = models("Llama" if taught else family)
    assert weight_change(policy, trees=True, **taught).tokens == weight_change(policy, trees=False, **taught).tokens
