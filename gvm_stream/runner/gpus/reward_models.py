"""Finds room for reward models on the GPUs, and warns of large ones on the CPU."""

from __future__ import annotations

from collections.abc import Container, Sequence
from contextlib import suppress

from msgspec.structs import replace

from gvm_stream.common.gpu_info import Gpu
from gvm_stream.config import Config
from gvm_stream.errors import ConfigError
from gvm_stream.runner.gpus.assignment import has_local_engines
from gvm_stream.runner.gpus.fitting import PREFILL, Keys, changed, fit
from gvm_stream.runner.gpus.free_memory import assign_free
from gvm_stream.stream.sizing.memory_needs import Shape

DEVICE = "verifier.reward_model.device"
LARGE = 300e6
"""Number of parameters from which a model is slow on a CPU: 500 tokens take 0.3 TFLOP."""
SPEED_ONLY = {
    *("learner.gradient_checkpointing", "learner.micro_batch_tokens", "learner.ranks"),
    *("producer.slots", "run.producers", PREFILL),
}
"""Keys that may change to make room. What is trained, and in which precision, stays."""


def fit_with_reward_models(
    config: Config, shape: Shape, gpus: Sequence[Gpu], memory: int, fixed: Container[str] = ()
) -> Keys | None:
    """Return the result of `fit`, with a GPU for the reward models if there is room: beside each engine, or else the
    last one for themselves."""
    on_cpu = fit(config, shape, gpus, memory, fixed)
    if not config.verifier.reward_model.paths or DEVICE in fixed:
        return on_cpu
    for device in ["cuda"] * has_local_engines(config) + [f"cuda:{len(gpus) - 1}"] * (len(gpus) > 1):
        keys = _fit_on_device(_with(config, device=device), shape, gpus, memory, fixed)
        if keys is not None and (on_cpu is None or all(on_cpu.get(key) == keys[key] for key in {*keys} - SPEED_ONLY)):
            return keys | {DEVICE: device}
    return on_cpu


def cpu_warnings(config: Config) -> list[str]:
    """Return a sentence for each large reward model that computes on the CPU."""
    from gvm_stream.verify.parts.classifier import parameter_count  # imports torch

    settings = config.verifier.reward_model
    return [
        f"the reward model {path} has {count / 1e9:.1f} billion parameters and runs on the CPU, where it takes "
        f'{4 * count / 2**30:.0f} GiB for each producer and is likely to hold up the run; {DEVICE} = "cuda" puts it '
        "on a GPU"
        for path in settings.paths
        if settings.device == "cpu" and (count := parameter_count(path)) >= LARGE
    ]


def _fit_on_device(
    config: Config, shape: Shape, gpus: Sequence[Gpu], memory: int, fixed: Container[str]
) -> Keys | None:
    with suppress(ConfigError):  # given keys may need the last GPU, or leave no engine on a GPU
        if config.verifier.reward_model.device == "cuda":
            return fit(config, shape, gpus, memory, fixed)
        if (keys := fit(_with(config, paths={}), shape, gpus[:-1], memory, fixed)) is not None:
            assign_free(changed(config, keys), shape, gpus, memory, strict=True)
            return keys
    return None


def _with(config: Config, **values: object) -> Config:
    return changed(config, {"verifier.reward_model": replace(config.verifier.reward_model, **values)})
