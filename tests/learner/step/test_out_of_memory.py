"""Steps in which memory runs out, by injected faults. Run by torchrun, this file is a rank."""

from __future__ import annotations

import sys
from contextlib import closing, contextmanager
from itertools import count
from pathlib import Path

import pytest
import torch
from torch.nn.modules.module import register_module_forward_hook

from gvm_stream.errors import TrainingError
from gvm_stream.learner.distributed.ranks import join_ranks
from tests.support import forks
from tests.support.families import save_family
from tests.support.learner_deaths import DIES_AT, EVERY, batches, died, learner
from tests.support.scripted_feed import ScriptedFeed
from tests.support.trees import assert_same, weight_change

__all__ = ["batches"]  # a fixture
pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled, unavailable or uninitialized")
RSPO = {"loss": "rspo", "aggregate": "seq_mean", "mini_batches": 2}


@contextmanager
def failing(calls, *, backward=False, error=lambda: torch.OutOfMemoryError("CUDA out of memory")):
    """Fail in these forward or backward passes through any attention. Yield the list of those that have failed."""
    numbers, failed = count(), []

    def fail(*_):
        if (number := next(numbers)) in calls:
            failed.append(number)
            raise error()

    def hook(module, inputs, output):
        if type(module).__name__.endswith("Attention") and output[0].shape[1] > 2 and torch.is_grad_enabled():
            output[0].register_hook(fail) if backward else fail()

    with register_module_forward_hook(hook):
        yield failed


def assert_survived(model, calls, backward, **keys):
    keys = {"trees": False, "micro_batch_tokens": 160} | keys
    expected = weight_change(model, **keys)
    with failing(calls, backward=backward) as failed:
        found = weight_change(model, **keys)
    assert failed == calls
    tolerance = 0.05 if keys.get("dtype") else 1e-3
    assert_same(found.weights, expected.weights, tolerance)
    assert_same(found.figures, expected.figures, tolerance)


@pytest.mark.parametrize(
    ("family", "backward", "keys"),
    [
        ("Llama", False, {"mini_batches": 2, "measure_every": 1, "trees": True}),
        ("Llama", True, {"lora_rank": 2, "kl_coefficient": 0.1, "gradient_checkpointing": True, "dtype": "bfloat16"}),
        ("Llama", True, {"advantage": "poise"}),
        ("Llama", False, {"loss": "gvpo", "gradient_agreement": 1.5}),
        ("Llama", False, {"loss": "distill"}),
        ("Qwen3-MoE", True, RSPO),
    ],
    ids=str,
)
def test_the_step_is_repeated_with_the_same_gradient_and_one_warning(family, backward, keys, tmp_path, caplog):
    if keys.get("loss") == "distill":
        keys = keys | {"teacher": str(save_family(family, tmp_path / "teacher", seed=1))}
    assert_survived(save_family(family, tmp_path / "model"), [3], backward, **keys)
    assert caplog.text.count("the step was repeated") == 1


def test_a_sample_that_does_not_fit_and_other_errors_end_the_training(tmp_path):
    model = save_family("Llama", tmp_path)
    with failing(range(99)), pytest.raises(TrainingError, match="with one sample a pass"):
        weight_change(model, trees=True)
    with failing([0], error=lambda: RuntimeError("illegal access")), pytest.raises(RuntimeError, match="illegal"):
        weight_change(model, trees=True)


@pytest.mark.parametrize(("keys", "tokens"), [({}, 4), ({"micro_batch_tokens": 100}, 0)])
def test_a_resumed_learner_remembers_the_limit_until_the_key_changes(tmp_path, batches, keys, tokens):
    with failing([2 * (DIES_AT - 1)], error=lambda: RuntimeError("DefaultCPUAllocator: can't allocate memory")):
        before = died(tmp_path, batches)
    assert [done.stats.lowered_tokens for done in before.done] == [0] * (DIES_AT - 1) + [4]
    after = ScriptedFeed(batches, next_step=EVERY, settled=DIES_AT)
    with closing(learner(tmp_path, after, **keys)) as again:
        again.run()
    assert {done.stats.lowered_tokens for done in after.done} == {tokens}


@pytest.mark.stream
@pytest.mark.timeout(300)
def test_two_ranks_repeat_the_step_if_one_runs_out(tmp_path):
    for family in ("Qwen2", "Qwen3-MoE"):
        save_family(family, tmp_path / family)
    statuses, said = forks.on_two_ranks("-m", __name__, tmp_path)
    assert statuses == [0, 0], said


if __name__ == "__main__":
    with join_ranks("cpu") as ranks:
        for rank, family, call, backward, keys in [
            (1, "Qwen2", 3, False, {"reduce_gradients": "step"}),
            (0, "Qwen2", 3, True, {"reduce_gradients": "step", "dtype": "bfloat16"}),
            (1, "Qwen2", 0, True, {"kl_coefficient": 0.1, "gradient_checkpointing": True, "gradient_agreement": 1.5}),
            (1, "Qwen2", 1, True, {"lora_rank": 2, "advantage": "poise", "offload_state": True, "trees": True}),
            (0, "Qwen3-MoE", 1, False, RSPO),
        ]:
            assert_survived(Path(sys.argv[1], family), [call] * (ranks.rank == rank), backward, ranks=ranks, **keys)
