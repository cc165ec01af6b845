"""Seconds of a batch on GPUs, from `rates` and assumed lengths. None was measured."""

from __future__ import annotations

from typing import NamedTuple

from gvm_stream.common.gpu_info import Gpu
from gvm_stream.config import Config, step_budget
from gvm_stream.runner.gpus.rates import ADAPTER_SLOWDOWN, PCIE, EngineRates, LearnerRates, Speeds, frozen_models
from gvm_stream.runner.lengths import mean_length
from gvm_stream.stream.sizing.memory_needs import (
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
SUBSAMPLED_SHARE = 0.6
"""Assumed share of its tokens that the adaptive rule trains on if training takes time (docs/results.md)."""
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


class EngineSeconds(NamedTuple):
    """The time for which an engine's share of a batch keeps its GPU busy, and that for its CPU thread."""

    gpu: float
    host: float

    @property
    def total(self) -> float:
        """The host prepares a step while the GPU computes the one before."""
        return max(self.gpu, self.host)


class BatchSeconds(NamedTuple):
    """The times of the two sides, and that of the batch without its weight update."""

    training: float
    sampling: float
    total: float

    @classmethod
    def of(cls, config: Config, shape: Shape, gpu: Gpu, *, shared: bool = False, response: float = 0.0) -> BatchSeconds:
        """`shared` says that learner and engines take turns on the same GPUs."""
        training = training_seconds(config, shape, gpu, config.learner.ranks or 1, response=response)
        engine = engine_seconds(config, shape, gpu, config.run.producers, shared=shared, response=response)
        total = batch_seconds(config, training, engine.total)
        if shared:
            total = max(total, training + engine.gpu)
        return cls(training, engine.total, total)


def trained_share(config: Config) -> float:
    """Return the assumed number of tokens that are trained on, for each generated one."""
    learner, allocation = config.learner, config.allocation
    if learner.advantage == "posterior":
        return 1.0 + float(learner.advantage_options.get("replay", 0))
    if frozen_models(config):
        return 1.0
    if allocation.policy == "adaptive":
        return 1.0 if allocation.options.get("training_cost") == 0 else SUBSAMPLED_SHARE
    return SIGNAL_SHARE


def training_seconds(config: Config, shape: Shape, gpu: Gpu, ranks: int, *, response: float = 0.0) -> float:
    """`response` is the mean length of responses, if it is known."""
    learner, rates, frozen = config.learner, LearnerRates.of(config, shape, gpu), frozen_models(config)
    rollouts = step_budget(config.allocation) * trained_share(config) / ranks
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


def engine_seconds(
    config: Config, shape: Shape, gpu: Gpu, producers: int, *, shared: bool = False, response: float = 0.0
) -> EngineSeconds:
    rates, lengths = EngineRates.of(config, shape, gpu), _Lengths.of(config, response)
    prompt, response = lengths
    rollouts = step_budget(config.allocation) / producers
    longest = config.sampling.max_tokens / max(1, config.allocation.max_lag)  # it runs beside so many batches
    steps = max(longest, rollouts * response / running_rollouts(config, shape, gpu, shared=shared, response=response))
    token = rates.generated_token + lengths.context * rates.cached_token
    on_gpu = steps * rates.step + rollouts * (prompt * rates.prefilled_token + response * token)
    if config.sends_adapters:
        on_gpu *= 1 + ADAPTER_SLOWDOWN
    return EngineSeconds(gpu=on_gpu, host=steps * rates.host_step + rollouts * response * rates.host_token)


def batch_seconds(config: Config, training: float, sampling: float) -> float:
    """Return the time of a batch from those of its two sides, on devices of their own. With a lag, they overlap."""
    return max(training, sampling) if config.allocation.max_lag else training + sampling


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
