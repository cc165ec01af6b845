"""The learner's passes in 16 bits have the weights that engines get."""

import subprocess
import sys
from contextlib import suppress

import pytest
import torch
from msgspec.structs import replace

from gvm_stream.config import LearnerSection
from gvm_stream.learner.distributed.ranks import join_ranks
from gvm_stream.learner.distributed.sharding import shard, weights_of
from gvm_stream.learner.precision import rounded_weights
from gvm_stream.learner.precision.rounded_weights import RoundedWeights
from gvm_stream.learner.trainer import Trainer
from gvm_stream.models.stochastic_rounding import rounded
from tests.support.devices import DEVICES
from tests.support.interpreter import interpret_triton
from tests.support.plain import plain_settings
from tests.support.training import first_gradient, good_and_bad, make_config, make_model, train


@pytest.fixture(params=["whole", "offloaded"])
def learner(request):
    """Return a function that makes the trainer of a model in bfloat16. Offloading shards a model on one rank."""
    with join_ranks("cpu", sharded=request.param == "offloaded") as ranks:
        yield lambda config, model: Trainer(config, shard(model, ranks, "cpu", "bfloat16", offload=True), ranks)


def test_the_gradient_is_that_of_the_published_weights(learner):
    def gradient(values):
        model = make_model()
        groups = good_and_bad(model)
        model.load_state_dict(values(model), strict=False)
        train(trainer := learner(make_config(plain_settings(LearnerSection, lr=1e-6), dtype="bfloat16"), model), groups)
        return first_gradient(trainer)

    of_masters = gradient(lambda model: {name: one.clone() for name, one in weights_of(model).items()})
    assert torch.equal(of_masters, gradient(lambda model: weights_of(model, "bfloat16")))


@pytest.mark.filterwarnings("ignore::RuntimeWarning", "ignore::DeprecationWarning:triton")
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("device", DEVICES)
def test_the_fused_kernel_rounds_like_plain_torch_bit_for_bit(monkeypatch, device, dtype):
    if device == "cpu":
        interpret_triton(monkeypatch)
        monkeypatch.setattr(rounded_weights, "FUSED_DEVICES", ("cpu",))
    torch.manual_seed(0)
    masters = [torch.randn(shape).to(device) for shape in [(), (0, 3), (5,), (300, 70), (2, 3, 9001), (9000, 1)]]
    masters[2][:3] = torch.tensor([torch.inf, -torch.inf, torch.nan])
    copies = [torch.zeros_like(master, dtype=dtype) for master in masters]
    fused = rounded_weights.rounding(masters, copies)
    assert type(fused).__name__ == "FusedRounding"
    fused()
    torch.testing.assert_close(
        copies, [rounded(one.cpu(), dtype).to(device) for one in masters], atol=0, rtol=0, equal_nan=True
    )


COMPILE = """
import triton
from triton.backends.compiler import GPUTarget

from gvm_stream.models.fused_rounding import WARPS, rounding_kernel

for capability, like in ((75, "*fp16"), (90, "*bf16")):
    types = dict(zip(rounding_kernel.arg_names, ["*i64", "*i32", "*i32", "*i32", like, "i32", "i32"], strict=True))
    source = triton.compiler.ASTSource(rounding_kernel, types)
    print(len(triton.compile(source, GPUTarget("cuda", capability, 32), {"num_warps": WARPS}).asm["cubin"]))
"""


def test_the_fused_kernel_compiles_for_an_old_and_a_new_card(tmp_path, monkeypatch):
    """In a new Python, because the interpreter changes Triton's language."""
    pytest.importorskip("triton")
    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))
    sizes = subprocess.check_output([sys.executable, "-c", COMPILE], text=True).split()
    assert [int(size) > 0 for size in sizes] == [True, True]


def test_modules_have_the_copy_only_during_passes_also_after_an_error():
    model = make_model()
    published, copy = weights_of(model, "bfloat16"), RoundedWeights(model, "bfloat16")
    with suppress(torch.OutOfMemoryError), copy.in_use():
        assert all(torch.equal(model.get_parameter(name), one) for name, one in published.items())
        assert {one.dtype for one in model.state_dict().values()} == {torch.float32}
        raise torch.OutOfMemoryError
    assert all(model.get_parameter(name) is master for name, master in model.named_parameters())


def test_weights_are_rounded_once_for_each_optimiser_step_and_published_as_they_are(monkeypatch, learner):
    model, calls = make_model(), []
    monkeypatch.setattr(rounded_weights, "rounded", lambda *given: calls.append(0) or rounded(*given))
    batches = [good_and_bad(model, 0), good_and_bad(model, 1)]
    trainer = learner(
        make_config(plain_settings(LearnerSection, lr=1e-3, mini_batches=2, average=0.5), dtype="bfloat16"), model
    )
    for _ in range(2):
        train(trainer, *batches)
        torch.testing.assert_close(trainer.rounded_weights(), weights_of(model, "bfloat16"), atol=0, rtol=0)
    assert len(calls) == (1 + trainer.trained_steps) * len([*model.parameters()]) == 5 * len([*model.parameters()])
    with trainer.averaged():
        torch.testing.assert_close(trainer.rounded_weights(), weights_of(model, "bfloat16"), atol=0, rtol=0)
    torch.testing.assert_close(trainer.rounded_weights(), weights_of(model, "bfloat16"), atol=0, rtol=0)


def test_a_reference_with_the_same_float32_weights_has_no_divergence(tmp_path, learner):
    (model := make_model()).save_pretrained(tmp_path)
    config = make_config(plain_settings(LearnerSection, kl_coefficient=0.1), dtype="bfloat16")
    config = replace(config, model=replace(config.model, path=str(tmp_path)))
    groups = good_and_bad(model)
    assert train(learner(config, model), groups).stats.kl == 0
