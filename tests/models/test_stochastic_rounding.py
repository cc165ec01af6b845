"""Stochastic rounding with thresholds that are fixed by position."""

import pytest
import torch

from gvm_stream.models.stochastic_rounding import rounded


def start_and_steps(count):
    random = torch.Generator().manual_seed(0)
    start = (0.02 * torch.randn(512, 512, generator=random)).bfloat16().float()
    return start, 1e-6 * torch.randn(count, *start.shape, generator=random).sign()


def test_an_update_below_the_resolution_is_kept_on_average():
    start, (step,) = start_and_steps(1)
    change = rounded(start + step, torch.bfloat16).float() - start
    assert float((change * step).sum() / step.square().sum()) == pytest.approx(1, abs=0.1)


def test_a_step_changes_few_rounded_weights_however_far_they_have_moved():
    start, steps = start_and_steps(30)
    before, after = (rounded(start + steps[:count].sum(0), torch.bfloat16) for count in (29, 30))
    assert (before != after).float().mean() < 0.07


def test_numbers_of_bfloat16_stay_as_they_are_and_no_nan_becomes_a_number():
    every = torch.arange(-(1 << 15), 1 << 15).short().view(torch.bfloat16).view(256, 256)
    torch.testing.assert_close(rounded(every.float(), torch.bfloat16), every, rtol=0, atol=0, equal_nan=True)
    of_cuda = torch.full((8, 8), 0x7FFFFFFF, dtype=torch.int32).view(torch.float32)
    assert rounded(of_cuda, torch.bfloat16).isnan().all()


@pytest.mark.parametrize(("shape", "corner"), [((300,), (0, 5)), ((9, 50), (5, 0)), ((9, 4, 50), (20, 0))])
def test_a_slice_is_rounded_as_it_is_in_the_whole(shape, corner):
    weight = torch.randn(shape, generator=torch.Generator().manual_seed(0))
    assert torch.equal(rounded(weight[5:], torch.bfloat16, *corner), rounded(weight, torch.bfloat16)[5:])
