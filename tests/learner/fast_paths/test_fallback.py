"""Faults are planted in each fast path, and the check must turn off that path and no other."""

from __future__ import annotations

import pytest
import torch
from msgspec.structs import asdict, replace

from gvm_stream.config import SamplingSection
from gvm_stream.config.file import parse_config
from gvm_stream.errors import ConfigError, ModelError
from gvm_stream.learner import model as loading
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.fast_paths.fallback import check_fast_paths
from gvm_stream.models import logprobs, precision, switches, tree_attention
from tests.support.emulated_cuda import emulated_cuda
from tests.support.families import FAMILIES, OTHER_FAMILIES, VISION_FAMILIES, save_family
from tests.support.stream_processes import CONFIG, TIMEOUT_S, overrides, started
from tests.support.trees import assert_same, weight_change


@pytest.fixture(autouse=True)
def own_switches(monkeypatch):
    monkeypatch.setattr(switches, "turned_off", set())


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return save_family("Mistral", tmp_path_factory.mktemp("model"))


def config_of(folder, dtype="float32", **learner):
    raw = {"model": {"path": str(folder), "dtype": dtype}, "data": {"train": "-"}, "learner": learner}
    return parse_config(raw, "test")


def changes(config, ranks=None):
    checked, before = check_fast_paths(config, ranks or Ranks()), asdict(config.learner)
    found = {key: value for key, value in asdict(checked.config.learner).items() if value != before[key]}
    found |= dict.fromkeys(switches.turned_off, False)
    assert len(checked.warnings) == len(found), checked.warnings
    assert all(path in " ".join(checked.warnings) for path in found)
    return found


def with_gradient(tensor, factor):
    """The same values, with a wrong gradient."""
    tensor = tensor.clone()
    if tensor.requires_grad:
        tensor.register_hook(lambda gradient: factor * gradient)
    return tensor


def wrap(patch, owner, name, wrong):
    right = getattr(owner, name)
    patch.setattr(owner, name, lambda *inputs, **options: wrong(right, *inputs, **options))


def no_kernel(*_, **__):
    raise RuntimeError("no kernel image is available")


def nan_with_masks(sdpa, query, *states, attn_mask=None, **options):
    additive = attn_mask is not None and attn_mask.is_floating_point()
    return sdpa(with_gradient(query, torch.nan if additive else 1), *states, attn_mask=attn_mask, **options)


def scaled_output(right, *inputs, **options):
    return with_gradient(right(*inputs, **options), 0.8)


def scaled_keys(sdpa, query, key, *rest, **options):
    return sdpa(query, with_gradient(key, 0.8), *rest, **options)


ATTENTION = (torch.nn.functional, "scaled_dot_product_attention")
NO_TREES = {"prefix_trees": False}
FAULTS = {
    "branches see each other": (tree_attention, "attends", lambda _, query, key, *rest: key <= query, NO_TREES),
    "no sliding window": (tree_attention, "attends", lambda right, *inputs: right(*inputs[:4]), NO_TREES),
    "blocks raise": (tree_attention._ByBlocks, "apply", no_kernel, NO_TREES),
    "gradient of blocks": (tree_attention._ByBlocks, "apply", scaled_output, NO_TREES),
    "NaN with a mask": (*ATTENTION, nan_with_masks, NO_TREES),
    "gradient of keys": (*ATTENTION, scaled_keys, {"attention": "eager"}),
    "checkpointing": (loading, "checkpoint", scaled_output, {"gradient_checkpointing": False}),
    "offloading": (torch.autograd.graph, "save_on_cpu", no_kernel, {"offload_activations": False}),
    "logits": (logprobs, "_logits", lambda right, *inputs: 1.2 * right(*inputs), {switches.CHUNKED_LOGPROBS: False}),
}


@pytest.mark.parametrize("dtype", ["float32", pytest.param("bfloat16", marks=pytest.mark.long)])
@pytest.mark.parametrize("fault", FAULTS)
def test_a_faulty_path_alone_is_turned_off(folder, monkeypatch, fault, dtype):
    *planted, expected = FAULTS[fault]
    wrap(monkeypatch, *planted)
    assert changes(config_of(folder, dtype, gradient_checkpointing=True, offload_activations=True)) == expected


def test_a_lack_of_memory_turns_no_path_off(folder, monkeypatch):
    def no_memory(*_, **__):
        raise torch.OutOfMemoryError("CUDA out of memory")

    monkeypatch.setattr(*ATTENTION, no_memory)
    with pytest.raises(ModelError, match=r"out of memory while it checked learner\.attention"):
        changes(config_of(folder))
    assert not switches.turned_off


def test_a_learner_that_does_not_fit_without_a_path_stops_with_the_cause(folder, monkeypatch):
    monkeypatch.setattr(*ATTENTION, no_kernel)
    config = replace(config_of(folder, device="cuda"), sampling=SamplingSection(max_tokens=16384))
    with emulated_cuda(capacity=8 << 30), pytest.raises(ModelError, match=r"no kernel image.* then needs .* are free"):
        changes(config)


def test_several_faulty_paths_are_turned_off_and_a_named_kernel_falls_back_to_the_default(folder, monkeypatch):
    monkeypatch.setattr(loading, "compile_layers", no_kernel)
    monkeypatch.setattr(precision, "has_native_bfloat16", no_kernel)
    wrap(
        monkeypatch, loading, "set_attention", lambda right, m, name: no_kernel() if "flex" in name else right(m, name)
    )
    found = changes(config_of(folder, "bfloat16", compile=True, attention="flex_attention"))
    assert found == {"compile": False, "attention": "auto", switches.CPU_PRODUCTS: False}


@pytest.mark.parametrize(
    "family",
    [
        pytest.param(name, marks=() if name in ("Qwen3-MoE", "Gemma-2", "LFM2") else pytest.mark.long)
        for name in FAMILIES | OTHER_FAMILIES | VISION_FAMILIES
    ],
)
def test_sound_paths_stay_on_and_no_random_number_is_used(tmp_path, family):
    folder = save_family(family, tmp_path)
    state = torch.get_rng_state()
    for dtype, rank in (("float32", 0), ("bfloat16", 0), ("bfloat16", 4)):
        assert changes(config_of(folder, dtype, lora_rank=rank, gradient_checkpointing=bool(rank))) == {}
    assert torch.equal(state, torch.get_rng_state())


@pytest.mark.parametrize(("dtype", "capability"), [("float32", (7, 5)), ("bfloat16", (9, 0))])
def test_sound_paths_stay_on_on_an_emulated_gpu(folder, dtype, capability, monkeypatch):
    monkeypatch.setitem(tree_attention.BLOCK, "cuda", 96)
    with emulated_cuda(capability=capability):
        assert changes(config_of(folder, dtype, device="cuda", gradient_checkpointing=True)) == {}


def test_a_sound_rank_follows_a_faulty_one(folder, monkeypatch):
    said: list[str] = []
    faulty, sound = Ranks(1, 2), Ranks(0, 2)
    monkeypatch.setattr(faulty, "gather", lambda own: (said.append(own), ["", own])[1])
    monkeypatch.setattr(sound, "gather", lambda own: [own, said.pop(0)])
    with monkeypatch.context() as patch:
        wrap(patch, *FAULTS["blocks raise"][:3])
        assert changes(config_of(folder), faulty) == NO_TREES
    assert changes(config_of(folder), sound) == NO_TREES
    assert not said


def test_paths_stay_on_with_a_warning_if_the_plain_one_fails(folder, monkeypatch):
    monkeypatch.setattr("gvm_stream.learner.fast_paths.probe.probe_model", no_kernel)
    config, (warning,) = check_fast_paths(config_of(folder), Ranks())
    assert config == config_of(folder)
    assert "could not be checked" in warning


def test_a_refused_kernel_stays_an_error(tmp_path):
    config, _ = check_fast_paths(config_of(save_family("Gemma-2", tmp_path), attention="sdpa"), Ranks())
    with pytest.raises(ConfigError, match="cap on the logits"):
        loading.load_and_shard(config.model.path, config, Ranks())


def test_training_without_trees_and_fused_logprobs_gives_the_same_weights(tmp_path):
    folder = save_family("Gemma-2", tmp_path)
    fast = weight_change(folder, trees=True, entropy_bonus=0.1)
    switches.turned_off.add(switches.CHUNKED_LOGPROBS)
    plain = weight_change(folder, trees=True, entropy_bonus=0.1, prefix_trees=False)
    assert fast.shared > plain.shared == 0
    assert_same(plain.weights, fast.weights)


def test_attention_avoids_cudnn(folder):
    torch.backends.cuda.enable_cudnn_sdp(True)
    loading.load_and_shard(str(folder), config_of(folder), Ranks())
    assert not torch.backends.cuda.cudnn_sdp_enabled()


BROKEN_TREES = """
import os

from gvm_stream.methods import LearnerMethod
from gvm_stream.models.tree_attention import TreeAttention

if os.environ.get("RANK", "1") == "1":
    TreeAttention.__call__ = None


class Nothing(LearnerMethod):
    pass
"""


@pytest.mark.long
@pytest.mark.stream
@pytest.mark.timeout(2 * TIMEOUT_S)
@pytest.mark.parametrize(("command", "ranks"), [("doctor", "1"), ("run", "1"), ("run", "2")])
def test_commands_warn_and_continue_if_trees_fail_on_the_last_rank(command, ranks, tmp_path):
    (fault := tmp_path / "fault.py").write_text(BROKEN_TREES)
    small = {"run__steps": "3", "eval__prompts": "8", "allocation__prompts_per_step": "8"}
    given = overrides(tmp_path, learner__ranks=ranks, run__methods=f'["{fault}:Nothing"]', **small)
    with started([command, str(CONFIG), *given], output := tmp_path / "out.txt") as process:
        assert process.wait(TIMEOUT_S) == 0
        assert "turned off learner.prefix_trees" in " ".join(output.read_text().split())


def test_faulty_recomputing_is_found_although_the_passes_of_the_check_are_below_its_limit(folder, monkeypatch):
    wrap(monkeypatch, loading, "checkpoint", scaled_output)
    assert changes(config_of(folder, recompute_above_tokens=100_000)) == {"recompute_above_tokens": 0}
