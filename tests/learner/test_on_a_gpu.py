"""The learner and the transformers engine on an emulated GPU."""

from __future__ import annotations

import threading
from concurrent.futures import Future
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import torch
from safetensors.torch import load_file

from gvm_stream.config.file import parse_config
from gvm_stream.learner import loop
from gvm_stream.learner.checkpoints import schedule
from gvm_stream.learner.checkpoints.save_and_load import complete_checkpoints
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.model import checkpoint_layers, load_model
from gvm_stream.learner.publishing import publisher
from gvm_stream.learner.step import forward_backward
from gvm_stream.learner.variance import gradient_noise
from gvm_stream.models import prefix_sharing, tree_attention
from gvm_stream.producers.engines.transformers.engine import TransformersEngine
from gvm_stream.stream.metrics import Metrics
from tests.support.emulated_cuda import emulated_cuda
from tests.support.families import save_family
from tests.support.scripted_feed import Killed, ScriptedFeed
from tests.support.tiny_models import full_forward_logprobs, random_prompts, requests_for, run
from tests.support.trees import assert_same, sharing_groups, weight_change

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled, unavailable or uninitialized")
T4 = (7, 5)


@pytest.fixture(scope="module")
def qwen(tmp_path_factory):
    return save_family("Qwen2", tmp_path_factory.mktemp("qwen"), num_attention_heads=4, num_key_value_heads=2)


def live(model, folder, dtype="bfloat16", start=0, dies_at=None, **keys):
    """Run a learner for three batches, with a checkpoint after two. Return the checksums that it has published."""
    keys = {"device": "cuda", "lr": 1e-3, "checkpoint_every": 2, "max_logprob_mismatch": 100} | keys
    raw = {"run": {"dir": str(folder), "steps": 3}, "model": {"path": str(model), "dtype": dtype}, "learner": keys}
    config = parse_config(raw | {"data": {"train": "-"}}, "test")
    feed = ScriptedFeed(sharing_groups(0)[2:], start, start, dies_at)
    torch.manual_seed(0)
    saved = complete_checkpoints(folder / "checkpoints")
    with closing(
        loop.Learner(config, feed.shared(), Metrics("learner"), lambda *_: None, saved, start, Ranks())
    ) as one:
        one.run()
    return [message.weights.checksum for message in feed.published]


@pytest.mark.parametrize(
    "keys",
    [
        {"kl_coefficient": 0.1, "gradient_checkpointing": True, "energies": "lm_head", "measure_every": 1},
        {"lora_rank": 2, "advantage": "poise", "mini_batches": 2},
        {"advantage": "otb", "gradient_agreement": 1.5},
    ],
    ids=str,
)
def test_prefix_trees_give_the_steps_of_a_cpu(qwen, keys, monkeypatch):
    monkeypatch.setitem(tree_attention.BLOCK, "cuda", 48)
    expected = weight_change(qwen, trees=False, **keys)
    with emulated_cuda():
        found = weight_change(qwen, trees=True, device="cuda", **keys)
    assert found.shared
    assert_same(found.weights, expected.weights, 2e-3)


@pytest.mark.parametrize("trees", [False, True])
def test_a_step_waits_twice_however_many_passes_it_has(qwen, trees, monkeypatch):
    """This holds for all but the few steps whose KL is measured."""
    monkeypatch.setattr("gvm_stream.learner.learning_rate.measured_lr.MeasuredRate.is_due", lambda *_: False)
    with emulated_cuda() as device:
        weight_change(qwen, trees=trees, device="cuda", dtype="bfloat16", optimizer="adamw", batches=2)
    loading = ("learner/model.py", "models/lm_head.py")
    assert sum(count for line, count in device.waits.items() if not line.startswith(loading)) == 2 * 2, device.waits


@pytest.mark.parametrize(
    ("family", "keys"), [("Qwen2", {"average": 0.9, "optimizer": "muon"}), ("Gemma-3", {"lora_rank": 2})]
)
def test_a_killed_learner_that_is_short_of_main_memory_publishes_the_same_files(family, keys, tmp_path, monkeypatch):
    model = save_family(family, tmp_path / "model")
    with emulated_cuda():
        expected = live(model, tmp_path / "whole", **keys)
        monkeypatch.setattr(schedule, "available_memory", lambda: 0)
        with pytest.raises(Killed):
            live(model, tmp_path / "run", dies_at=2, **keys)
        assert live(model, tmp_path / "run", start=2, **keys) == expected[2:]
    assert len(set(expected)) == 4
    saved = [load_file(next(tmp_path.glob(f"{name}/checkpoints/step-*3/*.safetensors"))) for name in ("whole", "run")]
    torch.testing.assert_close(*saved, rtol=0, atol=0)


def test_the_backward_call_of_the_variance_measurement_recomputes_layers(qwen):
    with emulated_cuda():
        model = load_model(str(qwen), "float32", "cuda")
        checkpoint_layers(model)
        gradients = []
        for backward in (torch.Tensor.backward, torch.autograd.backward):
            logits = model(input_ids=torch.arange(8, device="cuda")[None], use_cache=False).logits
            backward(logits, logits.detach().cos())
            gradients.append([weight.grad.cpu() for weight in model.parameters()])
            model.zero_grad()
    torch.testing.assert_close(*gradients)


def test_weights_go_from_the_device_to_shared_memory_with_the_same_bytes(qwen, tmp_path):
    with emulated_cuda(), TemporaryDirectory(dir="/dev/shm") as memory:
        Path(memory, "weights").mkdir()
        assert live(qwen, Path(memory)) == live(qwen, tmp_path)


def peak_bytes_of_main_memory(model, folder):
    """For a parameter, over a learner's life."""
    with emulated_cuda() as device:
        live(model, folder)
    return device.host.peak / sum(tensor.numel() for tensor in load_file(model / "model.safetensors").values())


@pytest.mark.parametrize(("available", "least", "most"), [(1 << 40, 14, 14.2), (0, 0.1, 3)])
def test_bytes_of_main_memory_for_a_parameter(qwen, tmp_path, monkeypatch, available, least, most):
    monkeypatch.setattr(schedule, "available_memory", lambda: available)
    assert least <= peak_bytes_of_main_memory(qwen, tmp_path) <= most


def test_a_thread_that_stalls_after_a_save_holds_no_copy_during_the_next(qwen, tmp_path, monkeypatch):
    set_result, save, began = Future.set_result, schedule.Saver.save, threading.Semaphore(0)

    def stalling(future, result):
        set_result(future, result)
        if threading.current_thread().name.startswith("checkpoint"):
            began.acquire(timeout=30)

    def saving(saver, step, *arguments, **keys):
        save(saver, step, *arguments, **keys)
        if step == 3:
            began.release(2)

    monkeypatch.setattr(Future, "set_result", stalling)
    monkeypatch.setattr(schedule.Saver, "save", saving)
    monkeypatch.setattr(schedule, "available_memory", lambda: 1 << 40)
    assert peak_bytes_of_main_memory(qwen, tmp_path) <= 14.2


@pytest.mark.parametrize(
    ("capability", "dtype"), [(T4, "float32"), (T4, "bfloat16"), (T4, "float16"), ((8, 0), "float32")]
)
def test_attention_keeps_a_fused_kernel_where_flash_attention_is_unavailable(qwen, capability, dtype, monkeypatch):
    def change():
        with emulated_cuda(capability=capability) as device:
            found = weight_change(qwen, trees=False, device="cuda", dtype=dtype, micro_batch_tokens=2048)
        return found.weights, device.unfused_attention

    found, unfused = change()
    monkeypatch.setattr(prefix_sharing, "has_flash_attention", lambda *_: True)
    expected, otherwise = change()
    assert unfused == 0 < otherwise
    assert_same(found, expected, 3e-4 if dtype == "float32" else 0.05)


@pytest.mark.parametrize("family", ["Qwen2", "Mistral", "LFM2"])
def test_the_engine_samples_with_the_weights_that_it_was_given(family, tmp_path):
    old, new = (save_family(family, tmp_path / str(seed), seed) for seed in (0, 1))
    requests, keys = requests_for(random_prompts(4), 5), {"kv_policy": "recompute", "seed": 0, "end_tokens": ()}
    with emulated_cuda(capability=T4) as device:
        engine = TransformersEngine(str(old), slots=3, max_length=64, dtype="float32", device="cuda", **keys)
        engine.load_weights(new / "model.safetensors", 1)
        done = run(engine, requests)
    assert device.unfused_attention == 0 < device.memory.peak
    for request in requests:
        expected = full_forward_logprobs(new, request, done[request.id].tokens)
        assert done[request.id].logprobs == pytest.approx(expected, abs=1e-3)


def on_cpu(module, name):
    original = getattr(module, name)
    return module, name, lambda *args, **options: original(*args, **options).cpu()


@pytest.mark.parametrize(
    "fault",
    [
        (forward_backward, "compute_device", lambda model: torch.device("cpu")),
        (publisher, "compute_device", lambda model: torch.device("cpu")),
        (forward_backward, "_metrics", lambda samples, columns: columns[0]["loss"].numpy()),
        (gradient_noise, "_signs", lambda count, generator: torch.rand(count, generator=generator)),
        on_cpu(gradient_noise, "_signs"),
        on_cpu(tree_attention, "additive_mask"),
    ],
    ids=["batch", "canary", "numpy", "generator", "sketch", "mask"],
)
def test_a_planted_fault_is_found(qwen, tmp_path, monkeypatch, fault):
    monkeypatch.setattr(*fault)
    with emulated_cuda(), pytest.raises((RuntimeError, TypeError), match="cuda:0"):
        live(qwen, tmp_path) if fault[0] is publisher else weight_change(
            qwen, trees=True, device="cuda", measure_every=1
        )


def test_a_gpu_that_is_too_small_for_a_pass_gives_the_same_steps(qwen, caplog):
    with emulated_cuda() as device:
        expected = weight_change(qwen, trees=False, device="cuda", micro_batch_tokens=4096)
    with emulated_cuda(capacity=int(0.7 * device.memory.peak)):
        found = weight_change(qwen, trees=False, device="cuda", micro_batch_tokens=4096)
    assert "out of memory" in caplog.text
    assert_same(found.weights, expected.weights)
