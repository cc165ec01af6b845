"""How rows are cut into passes, and what a pass does not do."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

from gvm_stream.config import LearnerSection
from gvm_stream.learner.step.micro_batches import PassPlanner
from gvm_stream.learner.trainer import Trainer
from tests.support.pass_counts import count
from tests.support.plain import plain_settings
from tests.support.samples import sample
from tests.support.training import good_and_bad, make_config, make_model, train


def rows_of(lengths):
    return [sample([0] * length, 1, i) for i, length in enumerate(lengths)]


@given(
    st.lists(st.integers(2, 300), max_size=40), st.integers(1, 500), st.integers(1, 5), st.sampled_from(["cpu", "cuda"])
)
def test_every_row_has_one_place_within_the_limit_and_no_pass_is_empty(lengths, limit, ranks, device):
    passes = PassPlanner.on(device, limit, ranks).plan(rows_of(lengths))
    batches = [batch for one in passes for batch in one]
    assert sorted(row.rollout_id for batch in batches for row in batch) == list(range(len(lengths)))
    assert all(len(one) == ranks and any(one) for one in passes)
    assert all(len(batch) * max(row.length for row in batch) <= limit for batch in batches if len(batch) > 1)


def test_ranks_get_equal_shares_and_not_one_full_pass_and_a_rest():
    (one,) = PassPlanner.on("cuda", 1000, 4).plan(rows_of([100] * 12))
    assert [len(batch) for batch in one] == [3, 3, 3, 3]


def test_a_cpu_spares_padding_where_a_gpu_spares_passes():
    rows = rows_of([400] * 4 + [10] * 4)
    assert [len(PassPlanner.on(device, 4000, 1).plan(rows)) for device in ("cpu", "cuda")] == [2, 1]


def test_the_example_for_16_gpus_makes_few_more_passes_than_its_tokens_need():
    found = count(2048, 8)
    assert 14 <= found["needed"] <= 15
    assert found["ratio"] <= 1.15
    assert found["made_when_measuring"] <= 1.25 * found["needed_when_measuring"]
    assert found["parts"] >= 4
    assert found["computed_over_useful_tokens"] < 1.1


def waits(learner: LearnerSection, groups: int) -> int:
    """How often a batch needs the values of a tensor on the host, which on a GPU is a wait for all work before."""
    found = []

    class Reads(TorchFunctionMode):
        def __torch_function__(self, func, types, args=(), kwargs=None):
            found.extend([func] * (func in (torch.Tensor.tolist, torch.Tensor.numpy, torch.Tensor.cpu)))
            return func(*args, **(kwargs or {}))

    class Dependent(TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            masked = "index" in func.__name__ and any(
                getattr(index, "dtype", None) == torch.bool for arg in args if isinstance(arg, list) for index in arg
            )
            by_shape = torch.Tag.dynamic_output_shape in func.tags and not func.__name__.startswith("index")
            found.extend([func] * (masked or by_shape or torch.Tag.data_dependent_output in func.tags))
            return func(*args, **(kwargs or {}))

    model = make_model()
    trainer, batch = Trainer(make_config(learner), model), [good_and_bad(model, number) for number in range(groups)]
    with Reads(), Dependent():
        assert train(trainer, *batch).trained
    return len(found)


@pytest.mark.parametrize(
    "settings",
    [
        *({"loss": loss} for loss in ("pg", "ppo_clip", "cispo", "gspo", "holder", "delightful", "r2vpo")),
        {"entropy_bonus": 0.01, "energies": "lm_head"},
    ],
    ids=str,
)
def test_more_passes_make_no_more_waits_for_the_device(settings):
    learner = plain_settings(LearnerSection, micro_batch_tokens=6, measure_every=0, **settings)
    assert waits(learner, groups=4) == waits(learner, groups=1) > 0
