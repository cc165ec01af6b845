"""Seconds that tokens take in an engine and in the learner, calculated from operations and bytes.

None was measured on a GPU.
"""

from __future__ import annotations

from typing import NamedTuple

from gvm_stream.common.gpu_info import BFLOAT16, FLOAT16, Gpu
from gvm_stream.config import Config
from gvm_stream.stream.sizing.memory_needs import DTYPE_BYTES, Shape, cache_bytes, engine_devices

LAYER_TRAFFIC, SAMPLER_TRAFFIC = 138, 30
"""Bytes that operations other than products move for a token: per hidden and intermediate unit of a trained layer, and
per sampled logit."""
HEAD_TRAFFIC, HEAD_WEIGHT_TRAFFIC = 7, 0.003
"""Values of the model's type that the fused head moves for a trained logit, and further ones for each hidden unit
(`benchmarks/resources/head_traffic.py`)."""
DECODE_S = {"vllm": 0.0012, "transformers": 0.025}
"""Seconds for starting the kernels of a decoding step."""
HOST_TOKEN_S = 20e-6
"""CPU seconds in which vLLM schedules a generated token and passes it on (`benchmarks/speed/host_time.py`)."""
ATTENTION_SPEED, ATTENTION_PASSES = 0.5, 3.5
"""Speed of attention in training relative to other products, and its operations in forward passes."""
ADAPTER_SLOWDOWN = 0.2
"""Assumed share by which an adapter slows down the generation on a GPU."""
PCIE = 12e9


class Speeds(NamedTuple):
    """Sustained rates of a GPU, per second."""

    operations: float
    memory: float
    link: float
    """Bytes to another GPU."""

    @classmethod
    def of(cls, gpu: Gpu, dtype: str = "float32") -> Speeds:
        if gpu.capability < BFLOAT16:
            has_tensor_cores = dtype == "float16" and gpu.capability >= FLOAT16
            return cls(25e12 if has_tensor_cores else 7e12, 0.27e12, PCIE)  # T4
        if gpu.capability == BFLOAT16:
            return cls(220e12, 1.5e12, 200e9)  # A100
        return cls(650e12, 2.8e12, 350e9) if 9 <= gpu.capability < 12 else cls(70e12, 0.5e12, PCIE)  # H100, or A10


class EngineRates(NamedTuple):
    step: float
    """Seconds for which a decoding step holds the GPU, whatever its size."""
    generated_token: float
    cached_token: float
    """Seconds that a step takes longer for each token in the key-value cache."""
    prefilled_token: float
    attention: float
    """Seconds of a prefill per squared length."""
    host_step: float
    host_token: float
    """Seconds of the engine's one CPU thread for a step, and for each token that it generates. They pass while the GPU
    computes, and more GPUs do not shorten them."""

    @classmethod
    def of(cls, config: Config, shape: Shape, gpu: Gpu) -> EngineRates:
        devices, engine = engine_devices(config), config.producer.engine
        operations, memory, _ = (devices * speed for speed in Speeds.of(gpu, config.model.dtype))
        attention_operations = devices * Speeds.of(gpu).operations  # on a T4, it uses no tensor cores
        launch = DECODE_S.get(engine, DECODE_S["vllm"])
        gpu_waits = engine == "transformers"  # vLLM starts a step while the GPU computes the one before
        product = 2 * _multiplied(shape) / operations
        return cls(
            step=(launch if gpu_waits else 0.0) + _multiplied(shape) * DTYPE_BYTES[config.model.dtype] / memory,
            generated_token=product + SAMPLER_TRAFFIC * shape.vocabulary / memory,
            cached_token=cache_bytes(config, shape, 1) / memory,
            prefilled_token=product,
            attention=2 * shape.layers * shape.hidden / attention_operations,
            host_step=launch,
            host_token=0.0 if gpu_waits else HOST_TOKEN_S,
        )


class LearnerRates(NamedTuple):
    """Seconds of one GPU."""

    token: float
    attention: float
    """Seconds of a sequence per squared length."""

    @classmethod
    def of(cls, config: Config, shape: Shape, gpu: Gpu) -> LearnerRates:
        learner, speeds = config.learner, Speeds.of(gpu, config.model.dtype)
        further = learner.gradient_checkpointing + frozen_models(config)
        products = 2 * (2 + (not learner.lora_rank) + further) * _multiplied(shape)
        logit_bytes = (HEAD_TRAFFIC + HEAD_WEIGHT_TRAFFIC * shape.hidden) * DTYPE_BYTES[config.model.dtype]
        traffic = LAYER_TRAFFIC * shape.layers * (shape.hidden + shape.intermediate) + logit_bytes * shape.vocabulary
        attention = (ATTENTION_PASSES + further) * 2 * shape.layers * shape.hidden / ATTENTION_SPEED
        return cls(products / speeds.operations + traffic / speeds.memory, attention / speeds.operations)


def frozen_models(config: Config) -> int:
    return bool(config.learner.kl_coefficient) + bool(config.learner.teacher)


def _multiplied(shape: Shape) -> int:
    """Return the number of weights that a token is multiplied with; of experts, only those that see it."""
    return shape.hidden * (shape.layers * (2 * shape.hidden + shape.keys + 3 * shape.intermediate) + shape.vocabulary)
