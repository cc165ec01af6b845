"""Seconds of a batch on GPUs, from `rates` and assumed lengths. None was measured."""

from __future__ import annotations

from typing import NamedTuple

from gvm_stream.config import Config, step_budget
from gvm_stream.gpu_info import Gpu
from gvm_stream.runner.gpus.rates import PCIE, EngineRates, LearnerRates, Speeds, frozen_models
from gvm_stream.runner.lengths import mean_length
from gvm_stream.sizing.memory_needs import (
    DTYPE_BYTES,
    USABLE,
    VLLM_SHARE,
    Shape,
    cache_bytes,
    engine_bytes,
    engine_devices,
    learner_memory,
)

PROMPT_SHARE = 1 / 8
"""Assumed mean length of prompts, as a share of their limit."""
CONTEXT = 4 / 3
"""Assumed mean position of a token in its response, over the mean length. Most tokens are in the long responses."""
SIGNAL_SHARE = 0.55
"""Assumed share of the rollouts in groups with unequal rewards."""
PASS_S = 0.05
"""Seconds for starting the kernels of a pass of the learner."""


class _Lengths(NamedTuple):
    prompt: float
    response: float

    @property
    def context(self) -> float:
        return self.prompt + CONTEXT * self.response

    @classmethod
    def of(cls, config: Config, response: float = 0.0) -> _Lengths:
        response = response or mean_length(config.sampling.max_tokens)
        return cls(PROMPT_SHARE * config.data.max_prompt_tokens, response)


def training_seconds(config: Config, shape: Shape, gpu: Gpu, ranks: int, *, response: float = 0.0) -> float:
    """`response` is the mean length of responses, if it is known."""
    learner, rates, frozen = config.learner, LearnerRates.of(config, shape, gpu), frozen_models(config)
    replayed = learner.advantage_options.get("replay", 0) if learner.advantage == "posterior" else 0
    trains_on_all = frozen or learner.advantage == "posterior" or config.allocation.policy == "adaptive"
    rollouts = step_budget(config.allocation) * ((1 if trains_on_all else SIGNAL_SHARE) + replayed) / ranks
    lengths = _Lengths.of(config, response)
    tokens = rollouts * sum(lengths)
    computing = (
        tokens * rates.token + rollouts * (lengths.prompt**2 + 2 * lengths.response * lengths.context) * rates.attention
    )
    passes = max(learner.mini_batches, tokens / learner.micro_batch_tokens)
    moved = passes * shape.parameters * ((2 + frozen) * DTYPE_BYTES[config.model.dtype] + 4 * (not learner.lora_rank))
    sending = moved * (1 - 1 / ranks) / Speeds.of(gpu).link + learner.offload_state * moved / ranks / PCIE
    # With one rank, FSDP does not fetch a layer while it computes the one before.
    return passes * PASS_S + (max(computing, sending) if ranks > 1 else computing + sending)


def sampling_seconds(
    config: Config, shape: Shape, gpu: Gpu, producers: int, *, shared: bool = False, response: float = 0.0
) -> float:
    rates, lengths = EngineRates.of(config, shape, gpu), _Lengths.of(config, response)
    prompt, response = lengths
    rollouts = step_budget(config.allocation) / producers
    longest = config.sampling.max_tokens / max(1, config.allocation.max_lag)  # it runs beside so many batches
    steps = max(longest, rollouts * response / running_rollouts(config, shape, gpu, shared=shared, response=response))
    token = rates.generated_token + lengths.context * rates.cached_token
    return steps * rates.step + rollouts * (prompt * rates.prefilled_token + response * token)


def batch_seconds(config: Config, training: float, sampling: float, *, shared: bool = False) -> float:
    """Return the time of a batch from those of its two sides, which overlap unless they share a GPU or have no lag."""
    return training + sampling if shared or not config.allocation.max_lag else max(training, sampling)


def running_rollouts(config: Config, shape: Shape, gpu: Gpu, *, shared: bool, response: float = 0.0) -> float:
    """Return the number of rollouts that a full engine generates at a time."""
    if config.producer.engine != "vllm":
        return config.producer.slots
    held = cache_tokens(config, shape, gpu, shared=shared) / _Lengths.of(config, response).context
    return min(config.producer.slots, max(1, held))


def cached_by_running(config: Config, shape: Shape, gpu: Gpu, *, shared: bool) -> float:
    """Return the number of tokens that the running rollouts of a full engine have in its cache."""
    return running_rollouts(config, shape, gpu, shared=shared) * _Lengths.of(config).context


def cache_tokens(config: Config, shape: Shape, gpu: Gpu, *, shared: bool) -> float:
    """Return the number of tokens that vLLM's cache has room for, alone on its GPUs or `shared` with the learner."""
    options, devices = config.producer.engine_options, engine_devices(config)
    room = float(options.get("gpu_memory_utilization", VLLM_SHARE)) * gpu.memory
    if shared:
        room = min(room, USABLE * gpu.memory - learner_memory(config, shape, config.learner.ranks or 1).total)
    size = devices * float(options.get("kv_cache_memory_bytes") or 0) or devices * room - engine_bytes(config, shape)
    return size / max(1, cache_bytes(config, shape, 1))


def shares_gpus(config: Config, count: int) -> bool:
    return (config.learner.ranks or 1) + config.run.producers * engine_devices(config) > count
