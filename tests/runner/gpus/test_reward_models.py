"""Where reward models compute, by the calculated memory."""

import pytest
from transformers import LlamaConfig

from gvm_stream.common.gpu_info import Gpu
from gvm_stream.config.file import parse_config
from gvm_stream.runner.gpus.reward_models import DEVICE, cpu_warnings, fit_with_reward_models
from gvm_stream.stream.sizing.memory_needs import shape_of

SMALL = {"hidden_size": 1024, "intermediate_size": 4096, "num_hidden_layers": 12, "num_attention_heads": 16}
MEDIUM = SMALL | {"hidden_size": 2048, "num_hidden_layers": 14}
LARGE = {"num_hidden_layers": 48}


def config_of(folder, policy, reward, **keys):
    LlamaConfig(**policy).save_pretrained(folder / "policy")
    LlamaConfig(**reward, num_labels=1, dtype="bfloat16").save_pretrained(folder / "reward")
    verifier = {"kind": "reward_model", "reward_model": {"paths": {str(folder / "reward"): 1}, **keys}}
    raw = {"model": {"path": str(folder / "policy"), "dtype": "bfloat16"}, "data": {"train": "a"}, "verifier": verifier}
    return parse_config(raw | {"learner": {"device": "cuda"}, "producer": {"engine": "vllm"}}, "test")


@pytest.mark.parametrize(
    ("policy", "reward", "count", "fixed", "device"),
    [
        (SMALL, SMALL, 1, (), "cuda"),
        (SMALL, SMALL, 1, (DEVICE,), None),
        (MEDIUM, {}, 1, (), None),  # it would fit with offloading or LoRA
        (MEDIUM, LARGE, 3, (), "cuda:2"),
        (MEDIUM, {"num_hidden_layers": 80}, 3, (), None),
    ],
)
def test_reward_models_get_a_gpu_if_there_is_room(tmp_path, policy, reward, count, fixed, device):
    config, gpus = config_of(tmp_path, policy, reward), [Gpu(str(number), "A10", 24 << 30) for number in range(count)]
    keys = fit_with_reward_models(config, shape_of(config.model.source), gpus, 256 << 30, fixed)
    assert (keys.get(DEVICE), "learner.lora_rank" in keys) == (device, False)


@pytest.mark.parametrize(("reward", "device", "count"), [(LARGE, "cpu", 1), (LARGE, "cuda", 0), (SMALL, "cpu", 0)])
def test_a_large_model_on_the_cpu_is_warned_of(tmp_path, reward, device, count):
    assert len(cpu_warnings(config_of(tmp_path, SMALL, reward, device=device))) == count
