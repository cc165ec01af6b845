"""Seconds of a batch on GPUs, calculated from operations and bytes. Only ratios are used; none was measured."""

from __future__ import annotations

from typing import NamedTuple

from gvm_stream.config import Config, step_budget
from gvm_stream.gpu_info import BFLOAT16, Gpu
from gvm_stream.memory_needs import DTYPE_BYTES, Shape, cache_bytes, engine_devices

RESPONSE_SHARE, PROMPT_SHARE = 1 / 4, 1 / 8
"""Assumed mean lengths, as shares of their limits."""
SIGNAL_SHARE = 0.55
"""Assumed share of the rollouts that are trained on. With a KL penalty or a teacher, all are."""
LAYER_TRAFFIC, HEAD_TRAFFIC, SAMPLER_TRAFFIC = 138, 132, 30
"""Bytes that operations other than products move for a token: per hidden and intermediate unit of a trained layer, per
trained logit, and per sampled one."""
PASS_S = 0.05
"""Seconds for starting the kernels of a pass of the learner."""
DECODE_S = {"vllm": 0.0012, "transformers": 0.025}
"""Seconds for starting those of a decoding step."""
PCIE = 12e9


class Speeds(NamedTuple):
    """Sustained rates of a GPU, per second."""

    operations: float
    memory: float
    link: float
    """Bytes to another GPU."""

    @classmethod
    def of(cls, gpu: Gpu) -> Speeds:
        if gpu.capability < BFLOAT16:
            return cls(7e12, 0.27e12, PCIE)  # T4, in float32
        if gpu.capability == BFLOAT16:
            return cls(220e12, 1.5e12, 200e9)  # A100
        return cls(650e12, 2.8e12, 350e9) if 9 <= gpu.capability < 12 else cls(70e12, 0.5e12, PCIE)  # H100, or A10


def training_seconds(config: Config, shape: Shape, gpu: Gpu, ranks: int) -> float:
    learner, speeds, size = config.learner, Speeds.of(gpu), DTYPE_BYTES[config.model.dtype]
    frozen = bool(learner.kl_coefficient) + bool(learner.teacher)
    tokens = step_budget(config.allocation) * sum(_lengths(config)) * (1 if frozen else SIGNAL_SHARE) / ranks
    products = 2 + (not learner.lora_rank) + learner.gradient_checkpointing + frozen
    traffic = LAYER_TRAFFIC * shape.layers * (shape.hidden + shape.intermediate) + HEAD_TRAFFIC * shape.vocabulary
    computing = tokens * (2 * products * _multiplied(shape) / speeds.operations + traffic / speeds.memory)
    passes = max(learner.mini_batches, tokens / learner.micro_batch_tokens)
    moved = passes * shape.parameters * ((2 + frozen) * size + 4 * (not learner.lora_rank))
    sending = moved * (1 - 1 / ranks) / speeds.link + learner.offload_state * moved / ranks / PCIE
    return passes * PASS_S + max(computing, sending)


def sampling_seconds(config: Config, shape: Shape, gpu: Gpu, producers: int) -> float:
    speeds, devices, (prompt, response) = Speeds.of(gpu), engine_devices(config), _lengths(config)
    rollouts = step_budget(config.allocation) / producers
    steps = max(config.sampling.max_tokens, rollouts * response / config.producer.slots)  # one response is longest
    traffic = steps * _multiplied(shape) * DTYPE_BYTES[config.model.dtype] + rollouts * response * (
        cache_bytes(config, shape, round(prompt + response)) + SAMPLER_TRAFFIC * shape.vocabulary
    )
    working = 2 * _multiplied(shape) * rollouts * (prompt + response) / speeds.operations + traffic / speeds.memory
    return steps * DECODE_S.get(config.producer.engine, DECODE_S["vllm"]) + working / devices


def batch_seconds(config: Config, training: float, sampling: float, *, shared: bool = False) -> float:
    """Return the time of a batch from those of its two sides, which overlap unless they share a GPU or have no lag."""
    return training + sampling if shared or not config.allocation.max_lag else max(training, sampling)


def _lengths(config: Config) -> tuple[float, float]:
    return PROMPT_SHARE * config.data.max_prompt_tokens, RESPONSE_SHARE * config.sampling.max_tokens


def _multiplied(shape: Shape) -> int:
    """Return the number of weights that a token is multiplied with; of experts, only those that see it."""
    return shape.hidden * (shape.layers * (2 * shape.hidden + shape.keys + 3 * shape.intermediate) + shape.vocabulary)
