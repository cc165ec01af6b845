"""Seconds of a weight update on GPUs, calculated from its bytes. None was measured on a GPU."""

from __future__ import annotations

from typing import NamedTuple

from gvm_stream.common.gpu_info import Gpu
from gvm_stream.config import Config
from gvm_stream.runner.gpus.rates import EngineRates, Speeds
from gvm_stream.runner.gpus.timing import PASS_S, cache_tokens, cached_by_running
from gvm_stream.stream.sizing.disk_needs import published_bytes
from gvm_stream.stream.sizing.memory_needs import Shape, cache_bytes, cache_rows, trained_parameters, weight_bytes
from gvm_stream.stream.sizing.weights_folder import SharedMemory, in_shared_memory
from gvm_stream.stream.weights.gpu_handle import takes_handles

COPY, MAPPED_COPY, WRITE = 3e9, 2e9, 1e9
"""Bytes per second with which one core copies or hashes, fills a reused file in shared memory, and writes a new file.
`benchmarks/speed/weight_updates.py` gives about these on a CPU."""


class UpdateSeconds(NamedTuple):
    learner: float
    """Time for which training stands still."""
    background: float
    """Time from then until the announcement."""
    engine: float
    """Time for which each engine stands still."""
    recompute: float
    """Further time for which it does with `kv_policy = "recompute"`."""

    @classmethod
    def of(cls, config: Config, shape: Shape, gpu: Gpu, host: SharedMemory, *, shared: bool) -> UpdateSeconds:
        learner, counts = config.learner, (shape.parameters, trained_parameters(config, shape))
        size, ranks = published_bytes(config, *counts, 0), learner.ranks or 1
        mapped, loading = in_shared_memory(config, shape, host) and not config.sends_adapters, size / COPY
        if mapped and shared and not learner.lora_rank and _stay_on_gpu(config, shape, gpu):
            blocking = loading = 2 * size / Speeds.of(gpu).memory
            background = 0.0
        elif mapped:
            blocking, background = size / MAPPED_COPY / (1 if learner.lora_rank else ranks), size / COPY
        else:
            blocking, background = size / COPY, size / WRITE + size / COPY
        if learner.lora_rank and learner.offload_state:  # it is merged on the CPU
            blocking += size / WRITE
        canary = PASS_S + (1 - 1 / ranks) * weight_bytes(config, shape) / Speeds.of(gpu).link
        recompute = (
            cached_by_running(config, shape, gpu, shared=shared) * EngineRates.of(config, shape, gpu).prefilled_token
        )
        return cls(blocking + canary, background, loading + PASS_S, recompute)

    def stall(self, config: Config) -> float:
        """Return the time that an update adds to the side that it stops longer."""
        return max(self.learner, self.engine + self.recompute * (config.producer.kv_policy == "recompute"))

    def added_to(self, batch_s: float, config: Config) -> float:
        """Return the time of a batch with its share of the updates."""
        every = config.learner.publish_every
        return max(batch_s + self.stall(config) / every, self.background / every)


def _stay_on_gpu(config: Config, shape: Shape, gpu: Gpu) -> bool:
    """Return whether a GPU that learner and engine share has room for the buffer of the hand-over."""
    spare_tokens = cache_tokens(config, shape, gpu, shared=True) - cache_rows(config) * config.max_length
    unsharded = config.learner.ranks <= 1 and not config.learner.offload_state
    return (
        unsharded
        and takes_handles(config)
        and spare_tokens * cache_bytes(config, shape, 1) > weight_bytes(config, shape)
    )
