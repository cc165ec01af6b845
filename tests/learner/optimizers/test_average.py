"""An average of the weights beside the trained ones."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from gvm_stream.learner.optimizers.average import WeightAverage
from gvm_stream.learner.optimizers.bema import BiasCorrectedAverage


def test_the_average_forgets_where_it_began() -> None:
    model = nn.Linear(1, 1, bias=False)
    with torch.no_grad():
        model.weight.fill_(1.0)
    average = WeightAverage(model, 0.5)
    with torch.no_grad():
        model.weight.fill_(3.0)
    average.update()
    average.update()
    assert average.tensors["weight"].item() == 2.5


def test_while_exchanged_the_model_has_the_average_and_afterwards_its_own_weights() -> None:
    model = nn.Linear(2, 2)
    average = WeightAverage(model, 0.9)
    before = model.weight.detach().clone()
    with torch.no_grad():
        model.weight.add_(1.0)
    average.update()
    with average.exchanged():
        torch.testing.assert_close(model.weight.detach(), before + 0.1)
        torch.testing.assert_close(average.tensors["weight"], before + 1.0)
    torch.testing.assert_close(model.weight.detach(), before + 1.0)


def test_the_bias_corrected_average_is_that_of_the_formula() -> None:
    """With the weights 0, 1, 2 and both powers 1: the means are 1/11 and 1/4, and 2/12 is added to the last."""
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    average = BiasCorrectedAverage(model, power=1.0, correction=1.0)
    for weight in (1.0, 2.0):
        nn.init.constant_(model.weight, weight)
        average.update()
    with average.exchanged():
        assert model.weight.item() == pytest.approx(1 / 4 + 2 / 12)
    assert model.weight.item() == 2.0
