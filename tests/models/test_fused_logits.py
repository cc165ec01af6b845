"""The fused kernels of the lm_head: their numbers in Triton's interpreter, and their compilation for real cards."""

from __future__ import annotations

import subprocess
import sys
from itertools import product

import pytest
import torch

pytest.importorskip("triton")


from gvm_stream.config.file import parse_config
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.fast_paths.fallback import check_fast_paths
from gvm_stream.models import fused_logits, logprobs, switches
from gvm_stream.models.logprobs import by_autograd, token_logprobs
from gvm_stream.models.plain_logits import Scaling
from tests.support.families import save_family
from tests.support.interpreter import interpret_triton
from tests.support.trees import assert_same, weight_change

VOCABULARY = 2 * fused_logits.BLOCK.value + 5
pytestmark = pytest.mark.filterwarnings("ignore::RuntimeWarning", "ignore::DeprecationWarning:triton")


@pytest.fixture(autouse=True)
def fused_on_a_cpu(monkeypatch):
    monkeypatch.setattr(switches, "turned_off", set())
    monkeypatch.setattr(logprobs, "FUSED_DEVICES", ("cpu",))


@pytest.fixture
def interpreted(monkeypatch):
    interpret_triton(monkeypatch)


@pytest.mark.usefixtures("interpreted")
@pytest.mark.parametrize(
    ("dtype", "scaling"), [*product([torch.float32, torch.bfloat16, torch.float16], [Scaling(1, 0), Scaling(0.6, 4)])]
)
def test_values_and_gradients_are_those_of_autograd(dtype, scaling):
    torch.manual_seed(0)
    hidden = (2 * torch.randn(5, 4)).to(dtype).requires_grad_()
    weight = torch.randn(VOCABULARY, 4, requires_grad=True)
    tokens = torch.randint(VOCABULARY, (5, 3))
    tokens[:, 2] = tokens[:, 0]  # as the sampled token is among those that top-p has kept
    tokens[0, 1] = VOCABULARY - 1
    of_results = [64 * torch.randn(5, 3), 64 * torch.randn(5)]
    found = token_logprobs(hidden, weight, tokens, *scaling, chunk=3)
    expected = by_autograd(hidden, weight, tokens, scaling, 5)
    torch.testing.assert_close([*found], expected, atol=2e-5, rtol=1e-5)
    gradients = (torch.autograd.grad(results, (hidden, weight), of_results) for results in (found, expected))
    for one, other in zip(*gradients, strict=True):
        assert one.float().dist(other.float()) < max(1e-5, 2 * torch.finfo(dtype).eps) * other.float().norm()


@pytest.mark.usefixtures("interpreted")
def test_a_loss_scale_that_overflows_float16_shows_in_the_gradient():
    hidden, weight = torch.randn(2, 4).half().requires_grad_(), torch.randn(50, 4)
    (2.0**24 * token_logprobs(hidden, weight, torch.arange(2), 1.0)[0]).sum().backward()
    assert not hidden.grad.isfinite().all()


@pytest.mark.usefixtures("interpreted")
def test_training_gives_the_weights_of_the_plain_head(tmp_path):
    folder = save_family("Gemma-2", tmp_path)
    fused = weight_change(folder, trees=True, entropy_bonus=0.1)
    switches.turned_off.add(switches.FUSED_LOGITS)
    assert_same(fused.weights, weight_change(folder, trees=True, entropy_bonus=0.1).weights)


def checked(tmp_path):
    raw = {"model": {"path": str(save_family("Mistral", tmp_path))}, "data": {"train": "-"}}
    config = parse_config(raw | {"learner": {"prefix_trees": False}}, "test")
    found = check_fast_paths(config, Ranks())
    assert found.config == config
    return found.warnings


@pytest.mark.usefixtures("interpreted")
def test_sound_kernels_stay_on(tmp_path):
    assert (checked(tmp_path), switches.turned_off) == ([], set())


def test_without_triton_the_kernels_alone_are_turned_off(tmp_path, monkeypatch):
    monkeypatch.delitem(sys.modules, fused_logits.__name__)
    monkeypatch.setitem(sys.modules, "triton", None)
    (warning,) = checked(tmp_path)
    assert switches.turned_off == {switches.FUSED_LOGITS}
    assert "triton" in warning


@pytest.mark.usefixtures("interpreted")
def test_kernels_with_wrong_entropies_alone_are_turned_off(tmp_path, monkeypatch):
    def wrong(*inputs):
        found, entropies = right(*inputs)
        return found, 1.1 * entropies

    right = fused_logits.scores
    monkeypatch.setattr(fused_logits, "scores", wrong)
    (warning,) = checked(tmp_path)
    assert switches.turned_off == {switches.FUSED_LOGITS}
    assert "differ from the plain ones" in warning


COMPILE = """
import sys

import triton
from triton.backends.compiler import GPUTarget

from gvm_stream.models import fused_logits

capability, dtype = sys.argv[1:]
types = {"logits": dtype, "tokens": "*i64", "width": "i32", "asked": "i32", "coldness": "fp32", "softcap": "fp32"}
for kernel in (fused_logits.scores_kernel, fused_logits.slopes_kernel):
    source = triton.compiler.ASTSource(kernel, {name: types.get(name, "*fp32") for name in kernel.arg_names})
    compiled = triton.compile(source, GPUTarget("cuda", int(capability), 32), {"num_warps": fused_logits.WARPS})
    assert compiled.asm["cubin"]
    print(compiled.metadata.shared)
"""


@pytest.mark.parametrize(
    ("capability", "dtype"),
    [
        ("75", "*fp16"),
        pytest.param("75", "*fp32", marks=pytest.mark.long),
        pytest.param("86", "*bf16", marks=pytest.mark.long),
        pytest.param("90", "*bf16", marks=pytest.mark.long),
    ],
)
def test_the_kernels_compile_for_a_card_and_fit_its_shared_memory(capability, dtype, tmp_path, monkeypatch):
    """In a new Python, because the interpreter changes Triton's language."""
    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))
    shared = subprocess.check_output([sys.executable, "-c", COMPILE, capability, dtype], text=True).split()
    assert [int(size) <= 65_536 for size in shared] == [True, True]
