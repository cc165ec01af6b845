"""Which GPUs the processes of a run get, and whether they fit on them, by calculation."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from transformers import Qwen2Config, Qwen2ForCausalLM

from gvm_stream.config import Config
from gvm_stream.config.file import load_config
from gvm_stream.errors import ConfigError
from gvm_stream.runner.gpus import placement
from gvm_stream.runner.gpus.placement import Gpu, Placement, described, openmp_environment, place, visible_gpus
from gvm_stream.stream.sizing.memory_needs import Shape, layer_bytes, learner_memory, shape_of
from tests.support import ROOT
from tests.support.described_cards import drafted, environment, machine

EXAMPLES = ROOT / "examples"
GPUS = [Gpu(str(number), "H100", 80 << 30) for number in range(8)]
QWEN = Shape(parameters=1_543_714_304, layers=28, hidden=1536, intermediate=8960, keys=512, vocabulary=151_936)
"""Qwen2.5-Math-1.5B."""


def config(*overrides: str) -> Config:
    return load_config(EXAMPLES / "qwen2.5-math-1.5b-1x80gb.toml", overrides)


@pytest.fixture(autouse=True)
def qwen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(placement, "shape_of", lambda path: QWEN)
    monkeypatch.setattr(placement, "total_memory", lambda: 256 << 30)


def numbers(places: dict[str, Placement]) -> dict[str, str]:
    return {name: place.environment["CUDA_VISIBLE_DEVICES"] for name, place in places.items()}


@pytest.mark.parametrize(
    ("overrides", "gpus", "expected"),
    [
        ([], 1, {"learner": "0", "producer-0": "0"}),
        ([], 2, {"learner": "0", "producer-0": "1"}),
        (["run.producers=3"], 3, {"learner": "0", "producer-0": "1", "producer-1": "2", "producer-2": "1"}),
        (["producer.engine_options.tensor_parallel_size=2"], 3, {"learner": "0", "producer-0": "1,2"}),
        (["producer.engine_options.tensor_parallel_size=2"], 2, {"learner": "0", "producer-0": "1,0"}),
        (["learner.device=cuda:1"], 2, {"learner": "1", "producer-0": "0"}),
        (["producer.device=cuda:0"], 2, {"learner": "0", "producer-0": "0"}),
        (["learner.device=cpu"], 2, {"producer-0": "0"}),
        (["producer.engine=transformers", "producer.device=cpu"], 2, {"learner": "0"}),
        (["learner.ranks=2", "run.producers=2"], 4, {"learner": "0,1", "producer-0": "2", "producer-1": "3"}),
        (["learner.ranks=2", "learner.device=cuda:1"], 3, {"learner": "1,2", "producer-0": "0"}),
        ([], 0, {}),
    ],
)
def test_the_learner_gets_the_first_gpu_and_producers_the_others_while_there_are_any(
    overrides: list[str], gpus: int, expected: dict[str, str]
) -> None:
    assert numbers(place(config(*overrides), GPUS[:gpus])) == expected


def test_a_process_that_sees_only_the_gpu_that_it_was_given_by_number_calls_it_cuda() -> None:
    named = config("learner.device=cuda:1", "producer.device=cuda:2")
    places = place(named, GPUS[:3])
    assert numbers(places) == {"learner": "1", "producer-0": "2"}
    assert config(*places["learner"].overrides).learner.device == "cuda"
    assert config(*places["producer-0"].overrides).producer.device == "cuda"


@pytest.mark.parametrize("key", ["learner.device", "producer.device"])
def test_a_gpu_that_is_not_there_is_named(key: str) -> None:
    with pytest.raises(ConfigError, match=rf'{key} = "cuda:2", and there are 2 GPUs'):
        place(config(f"{key}=cuda:2"), GPUS[:2])


def test_an_engine_alone_on_its_gpu_may_fill_it_and_one_that_shares_gets_its_size() -> None:
    assert place(config(), GPUS[:2])["producer-0"].overrides == []
    shared = place(config(), GPUS[:1])["producer-0"]
    # 192 responses of 4,096 tokens, at 28 KiB of keys and values a token
    assert shared.cache == 192 * 4096 * 28 * 512 * 2
    assert load_config(EXAMPLES / "qwen2.5-math-1.5b-1x80gb.toml", shared.overrides).producer.engine_options == {
        "kv_cache_memory_bytes": shared.cache,
        "gpu_memory_utilization": shared.share,
    }
    training = learner_memory(config(), QWEN).total
    assert training + shared.share * GPUS[0].memory < 0.95 * GPUS[0].memory
    assert described({"producer-0": shared}) == ["GPU 0 (H100): producer-0 with a cache of 21.0 GiB"]


def test_a_learner_that_is_too_large_for_one_gpu_gets_as_many_as_it_needs(monkeypatch: pytest.MonkeyPatch) -> None:
    large = Shape(parameters=7_615_616_512, layers=28, hidden=3584, intermediate=18_944, keys=1024, vocabulary=152_064)
    monkeypatch.setattr(placement, "shape_of", lambda path: large)
    places = place(config(), GPUS[:4])
    assert numbers(places) == {"learner": "0,1,2", "producer-0": "3"}
    assert config(*places["learner"].overrides).learner.ranks == 3
    assert numbers(place(config("learner.lora_rank=16"), GPUS[:2]))["learner"] == "0"


def test_ranks_that_share_a_gpu_with_an_engine_keep_no_whole_gradients() -> None:
    def reduction(gpus: int) -> str:
        return config(*place(config("learner.ranks=2"), GPUS[:gpus])["learner"].overrides).learner.reduce_gradients

    assert (reduction(2), reduction(3)) == ("pass", "auto")


def test_the_smallest_example_fits_on_its_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    qwen = Shape(parameters=494_032_768, layers=24, hidden=896, intermediate=4864, keys=256, vocabulary=151_936)
    monkeypatch.setattr(placement, "shape_of", lambda path: qwen)
    places = place(load_config(EXAMPLES / "qwen2.5-0.5b-1x24gb.toml"), [Gpu("0", "RTX 4090", 24 << 30)])
    # 256 responses of up to 1,024 tokens, at 12 KiB of keys and values a token
    assert places["producer-0"].cache == 256 * 1024 * 24 * 256 * 2


def test_processes_that_do_not_fit_are_refused_with_what_they_need() -> None:
    small = Gpu("0", "RTX 4090", 24 << 30)
    with pytest.raises(ConfigError, match=r"GPU 0 \(24 GiB\) is too small .*: the engine needs .* it fits with"):
        place(config("learner.ranks=1"), [small])
    with pytest.raises(ConfigError, match=r"the learner needs 33.7 GiB on a GPU of 24 GiB; .*it fits with"):
        place(config(), [small])
    with pytest.raises(ConfigError, match=r"learner.ranks = 3 needs a GPU for each, and there are 2"):
        place(config("learner.ranks=3"), GPUS[:2])
    with pytest.raises(ConfigError, match="is to run on 4 GPUs, and there are 2"):
        place(config("producer.engine_options.tensor_parallel_size=4"), GPUS[:2])
    with pytest.raises(ConfigError, match=r'learner.device = "cuda:2", and there are 2 GPUs'):
        place(config("learner.device=cuda:2"), GPUS[:2])


@pytest.mark.parametrize(
    ("visible", "expected"),
    [(None, ["0", "1"]), ("1,0", ["1", "0"]), ("GPU-b", ["1"]), ("", []), ("7", [])],
)
def test_gpus_are_those_that_a_process_started_here_would_see(
    visible: str | None, expected: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / "nvidia-smi"
    program.write_text("#!/bin/sh\necho '0, GPU-a, NVIDIA H100, 81559'\necho '1, GPU-b, NVIDIA H100, 81559'\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    if visible is None:
        monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    else:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    found = visible_gpus()
    assert [gpu.number for gpu in found] == expected
    assert all(gpu.memory == 81559 << 20 for gpu in found)


def test_memory_in_use_is_read_unless_it_is_next_to_nothing(tmp_path, monkeypatch):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setenv("PATH", environment(tmp_path, *(GPUS[0]._replace(used=n << 20) for n in (4, 5000)))["PATH"])
    assert [gpu.used >> 20 for gpu in visible_gpus()] == [0, 5000]


def test_a_run_is_fitted_into_the_free_memory():
    with machine("24 GB", 1, "7B") as (empty,):
        gpus = [empty._replace(used=3 << 30)]
        fitted = drafted(gpus, "vllm").config()
        learner = learner_memory(fitted, placement.shape_of("")).total
        assert 0 < place(fitted, gpus)["producer-0"].share * empty.memory < empty.memory - gpus[0].used - learner
        with pytest.raises(ConfigError, match=r"10\.0 GiB of GPU 0 are in use"):
            place(fitted, [empty._replace(used=10 << 30)])


@pytest.mark.parametrize(("given", "share"), [(0.9, "0.230"), (0.2, "0.200")])
def test_vllm_asks_for_no_more_than_is_free_on_its_own_gpu(given, share):
    key = "producer.engine_options.gpu_memory_utilization"
    placed = place(config(f"{key}={given}"), [GPUS[0], GPUS[1]._replace(used=60 << 30)])
    assert placed["producer-0"].overrides == [f"--{key}={share}"]


def test_a_full_gpu_that_the_run_does_not_take_changes_nothing():
    named = config("learner.device=cuda:1", "producer.device=cuda:2")
    assert place(named, [GPUS[0]._replace(used=80 << 30), *GPUS[1:3]]) == place(named, GPUS[:3])


def saved_bytes(config: Qwen2Config, tokens: int, *, low: bool) -> int:
    """What the decoder layers keep for their backward pass, without weights."""
    model = Qwen2ForCausalLM(config)
    weights = {parameter.untyped_storage().data_ptr() for parameter in model.parameters()}
    kept: dict[int, torch.UntypedStorage] = {}

    def pack(tensor: torch.Tensor) -> torch.Tensor:
        storage = tensor.untyped_storage()
        if storage.data_ptr() not in weights:
            kept[storage.data_ptr()] = storage
        return tensor

    with (
        torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor),
        torch.autocast("cpu", torch.bfloat16, enabled=low),
    ):
        model.model(input_ids=torch.zeros((1, tokens), dtype=torch.long), use_cache=False)
    copies = sum(2 * parameter.numel() for parameter in model.model.layers.parameters()) if low else 0
    return sum(storage.nbytes() for storage in kept.values()) - copies


@pytest.mark.parametrize("low", [False, True])
def test_activations_are_those_that_torch_keeps(low: bool) -> None:
    sizes = {"hidden_size": 128, "intermediate_size": 512, "num_attention_heads": 4, "num_key_value_heads": 2}
    one, two = (
        saved_bytes(Qwen2Config(vocab_size=64, num_hidden_layers=layers, **sizes), 512, low=low) for layers in (1, 2)
    )
    shape = Shape(parameters=0, layers=1, hidden=128, intermediate=512, keys=2 * 2 * 32, vocabulary=64)
    assert (two - one) / 512 == pytest.approx(layer_bytes(shape, low=low), rel=0.02)


def test_the_shape_of_a_model_is_known_without_its_weights() -> None:
    shape = shape_of(str(EXAMPLES / "arithmetic" / "model"))
    assert shape.parameters == 147_776
    assert (shape.layers, shape.hidden, shape.keys) == (2, 64, 2 * 64)


def test_checkpointing_layers_saves_most_of_the_activations() -> None:
    with_all, with_few = (
        learner_memory(config(f"learner.gradient_checkpointing={value}"), QWEN).activations
        for value in ("false", "true")
    )
    assert with_all > 10 * with_few


def test_a_teacher_beside_the_learner_takes_four_bytes_a_parameter_and_one_on_a_server_nothing() -> None:
    def state(*overrides: str) -> float:
        given = load_config(EXAMPLES / "distill.toml", overrides)
        return learner_memory(given, QWEN).state

    elsewhere = state("--learner.teacher=http://127.0.0.1:8000")
    assert state() - elsewhere == 4 * shape_of(str(EXAMPLES / "arithmetic" / "teacher")).parameters


@pytest.mark.parametrize(
    ("given", "own", "passive"),
    [
        ((), False, False),
        (("learner.threads=4",), False, True),
        (("run.producers=4",), False, True),
        (("run.producers=4",), True, False),
    ],
)
def test_idle_threads_do_not_spin_if_there_are_more_threads_than_cores(monkeypatch, given, own, passive):
    monkeypatch.setattr("os.sched_getaffinity", lambda pid: {0, 1, 2, 3})
    monkeypatch.setattr("os.environ", {"OMP_WAIT_POLICY": "ACTIVE"} if own else {})
    config = load_config(ROOT / "examples" / "arithmetic.toml", given)
    assert openmp_environment(config) == ({"OMP_WAIT_POLICY": "PASSIVE"} if passive else {})
