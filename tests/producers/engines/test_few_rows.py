"""Linear layers give the same results in blocks."""

import pytest
import torch
from torch import nn

from gvm_stream.producers.engines.transformers.few_rows import block_linear_layers, blocked_linear


@pytest.mark.parametrize("shape", [(1, 1), (4, 1), (1, 15), (3, 3), (7,), (16, 1), (1, 0)])
@torch.no_grad()
def test_blocks_give_the_plain_product_also_after_a_weight_update(shape):
    torch.manual_seed(0)
    layers = nn.ModuleList([nn.Linear(512, 640), nn.Linear(512, 512, bias=False), nn.Linear(512, 641)])
    inputs = torch.randn(*shape, 512)
    block_linear_layers(layers)
    for layer in layers:
        expected = nn.functional.linear(inputs, layer.weight.mul_(2), layer.bias)
        torch.testing.assert_close(layer(inputs), expected)
        if layer is not layers[-1]:  # on every processor
            torch.testing.assert_close(blocked_linear(inputs, layer.weight, layer.bias), expected)
