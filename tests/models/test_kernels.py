"""The learner's keys for attention, compilation and offloading change how it computes, and not what."""

from __future__ import annotations

import pytest
import torch
import torch._inductor.config
from torch._dynamo.utils import counters

from gvm_stream.config.file import load_config
from gvm_stream.errors import ConfigError
from gvm_stream.learner.distributed.ranks import join_ranks
from gvm_stream.learner.model import load_and_shard
from gvm_stream.models.adapters import whole
from gvm_stream.models.forward import response_logprobs
from gvm_stream.models.kernels import set_attention
from gvm_stream.models.loading import load_skeleton
from gvm_stream.models.packing import micro_batch
from gvm_stream.runner.preflight import preflight
from tests.support.effort import effort
from tests.support.families import save_family
from tests.support.samples import sample
from tests.support.stream_processes import CONFIG

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore:The .grad attribute"),
]


def gradient(folder, *overrides):
    config = load_config(CONFIG, [f"model.path={folder}", *overrides])
    with join_ranks("cpu", sharded=config.learner.offload_state) as ranks:
        model = load_and_shard(str(folder), config, ranks)
        for length in (30, 41):
            batch = micro_batch([sample(range(5, length), 4), sample(range(7, 20), 3), sample(range(9, 20), 3)])
            response_logprobs(model, batch, 1.0).sum().backward()
        return model, torch.cat([whole(p.grad).flatten() for p in model.parameters() if p.requires_grad])


@pytest.mark.parametrize("family", ["Mistral", "Gemma-3"])
def test_the_kernel_for_attention_is_the_one_that_is_named(family, tmp_path):
    folder = save_family(family, tmp_path)
    (usual, expected), (eager, found) = gradient(folder), gradient(folder, "learner.attention=eager")
    assert [model.config.get_text_config()._attn_implementation for model in (usual, eager)] == ["sdpa", "eager"]
    torch.testing.assert_close(found, expected, atol=1e-3, rtol=1e-3)


def test_offloading_leaves_the_gradient_as_it_is(tmp_path):
    folder = save_family("Qwen2", tmp_path)
    keys = ("gradient_checkpointing", "offload_activations", "offload_state")
    model, found = gradient(folder, *(f"learner.{key}=true" for key in keys))
    assert type(model).__name__ == "FSDPQwen2ForCausalLM"
    torch.testing.assert_close(found, gradient(folder)[1], atol=1e-4, rtol=1e-4)


@pytest.mark.stream
@torch._inductor.config.patch(effort({"cpp.vec_isa_ok": False, "fallback_by_default": True}, {}))
def test_layers_are_compiled_once_for_all_lengths_and_give_the_same_gradient(tmp_path):
    """Inductor generates C++ only in `make test-long`, since compiling that takes half a minute."""
    torch.compiler.reset()
    folder, before = save_family("Llama", tmp_path), counters["stats"]["unique_graphs"]
    _, found = gradient(folder, "learner.compile=true")
    assert counters["stats"]["unique_graphs"] - before == 1
    torch.testing.assert_close(found, gradient(folder)[1], atol=1e-3, rtol=1e-3)


@pytest.mark.parametrize(
    ("family", "overrides", "sentence"),
    [
        ("Gemma-2", ["learner.attention=sdpa"], "would leave out the cap on the logits of attention"),
        ("Llama", ["learner.attention=flex_attention"], 'trains on GPUs only, and learner.device is "cpu"'),
        (
            "Llama",
            ["learner.attention=flash_attention_2", "learner.device=cuda", "model.dtype=float32"],
            'needs model.dtype = "bfloat16"',
        ),
        ("Llama", ["learner.offload_activations=true"], "what learner.gradient_checkpointing keeps, which is false"),
    ],
)
def test_what_cannot_work_is_refused_before_the_run(family, overrides, sentence, tmp_path):
    with pytest.raises(ConfigError, match=sentence):
        preflight(load_config(CONFIG, [f"model.path={save_family(family, tmp_path)}", *overrides]))


def test_a_kernel_that_is_not_installed_is_named(tmp_path):
    with pytest.raises(ConfigError, match=r'learner.attention = "flash_attention_3" is not for LlamaForCausalLM here'):
        set_attention(load_skeleton(str(save_family("Llama", tmp_path))), "flash_attention_3")
