"""The prefix tree, its masks, and the memory of attention in it."""

from __future__ import annotations

from unittest.mock import patch

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.nn.attention.flex_attention import create_mask
from torch.utils._python_dispatch import TorchDispatchMode

from gvm_stream.learner.model import load_model
from gvm_stream.models.forward import response_logprobs
from gvm_stream.models.kernels import set_attention
from gvm_stream.models.packing import micro_batch, padding_share
from gvm_stream.models.prefix_sharing import hook_attention
from gvm_stream.models.prefix_tree import PrefixTree
from gvm_stream.models.tree_attention import FLEX_BLOCK, TreeAttention
from tests.support.effort import effort
from tests.support.families import save_family
from tests.support.samples import sample

SEQUENCES = st.lists(st.lists(st.sampled_from([0, 1, 256]), max_size=8), min_size=1, max_size=10)


def tree_of(sequences):
    return PrefixTree.of([np.array(one, np.int32) for one in sequences])


def dense_mask(tree, window=None):
    mask = np.zeros((len(tree), len(tree)), np.bool_)
    for path in tree.paths:
        for depth, node in enumerate(path):
            mask[node, path[max(0, depth + 1 - window) if window else 0 : depth + 1]] = True
    return mask


def groups(count, prompt, response, seed=0):
    rng = np.random.default_rng(seed)
    start = rng.integers(4, 100, prompt // 2).tolist()
    prompts = [start + rng.integers(4, 100, prompt - len(start)).tolist() for _ in range(count)]
    return [sample([*one, 4 + j, *rng.integers(4, 100, response - 1)], prompt) for one in prompts for j in range(8)]


@given(SEQUENCES)
def test_there_is_one_node_for_every_distinct_prefix(sequences):
    tree = tree_of(sequences)
    assert len(tree) == len({tuple(one[: i + 1]) for one in sequences for i in range(len(one))})
    for one, path in zip(sequences, tree.paths, strict=True):
        assert (tree.token_ids[path].tolist(), tree.positions[path].tolist()) == (one, list(range(len(one))))
    nodes = np.arange(len(tree))
    assert (((nodes <= nodes[:, None]) & (nodes[:, None] < tree.ends)) == dense_mask(tree)).all()


@given(SEQUENCES, st.sets(st.integers(0, 30)))
def test_the_ancestors_of_any_nodes_are_the_others_that_they_attend_to(sequences, chosen):
    tree = tree_of([*sequences, [7]])
    nodes = np.unique(np.array([5, *chosen]) % len(tree))
    assert set(tree.ancestors(nodes)) == set(np.flatnonzero(dense_mask(tree)[nodes].any(0))) - set(nodes)


@pytest.mark.parametrize("window", [None, 40])
def test_the_mask_for_flex_attention_skips_the_blocks_that_nothing_attends_to(window):
    tree = PrefixTree.of([row.token_ids for row in groups(5, 300, 21)])
    mask, size, expected = TreeAttention(tree, "cpu").block_mask(window), len(tree), dense_mask(tree, window)
    assert (create_mask(mask.mask_mod, 1, 1, size, size, "cpu")[0, 0].numpy() == expected).all()
    count = -(-size // FLEX_BLOCK)
    blocks = np.pad(expected, (0, -size % FLEX_BLOCK)).reshape(count, FLEX_BLOCK, count, FLEX_BLOCK).any((1, 3))
    computed = mask.to_dense()[0, 0].numpy()
    assert (computed >= blocks).all()
    assert computed.sum() <= (1.5 if window else 1) * blocks.sum() < count**2 / 2


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("family", ["Llama", "Gemma-2"])
def test_flex_attention_gives_the_logprobs_of_rows(family, tmp_path):
    """Without the compiler and without a backward pass, which a CPU does not have."""
    model, rows = load_model(str(save_family(family, tmp_path)), "float32", "cpu"), groups(2, 60, 9)
    with torch.no_grad(), torch.compiler.set_stance("force_eager"):
        expected = response_logprobs(model, micro_batch(rows), 1.0)
        set_attention(model, "flex_attention")
        hook_attention(model)
        torch.testing.assert_close(
            response_logprobs(model, micro_batch(rows, tree=True), 1.0), expected, atol=1e-4, rtol=0
        )


def test_the_larger_blocks_of_a_gpu_give_the_logprobs_of_rows(tmp_path):
    model, rows = load_model(str(save_family("Mistral", tmp_path)), "float32", "cpu"), groups(7, 100, 32)
    hook_attention(model)
    with patch.dict("gvm_stream.models.tree_attention.BLOCK", cpu=1024):
        found = response_logprobs(model, batch := micro_batch(rows, tree=True), 1.0)
    torch.testing.assert_close(found, response_logprobs(model, micro_batch(rows), 1.0), atol=1e-4, rtol=0)
    assert len(batch.tree.sources) > 2048
    assert padding_share([batch]) == 0


@pytest.mark.parametrize("family", ["Mistral", "Gemma-2"])
def test_work_grows_with_the_tokens_and_no_tensor_with_their_square(family, tmp_path):
    model = load_model(str(save_family(family, tmp_path)), "float32", "cpu")
    hook_attention(model)

    def results(count):
        sizes = []

        class Sizes(TorchDispatchMode):
            def __torch_dispatch__(self, func, types, args=(), kwargs=None):
                result = func(*args, **(kwargs or {}))
                if isinstance(result, torch.Tensor) and not func.is_view and not func._schema.is_mutable:
                    sizes.append(result.numel())
                return result

        with Sizes():
            batch = micro_batch(groups(count, 256, 48), tree=True)
            response_logprobs(model, batch, 1.0).sum().backward()
        return len(batch.tree.sources), max(sizes), sum(sizes)

    (few, _, little), (many, largest, much) = results(effort(3, 8)), results(effort(9, 32))
    assert many >= effort(4096, 16_384)
    assert largest <= 128 * many  # the feed-forward layer
    assert much / many < 1.1 * little / few
