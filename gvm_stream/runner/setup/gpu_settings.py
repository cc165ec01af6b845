"""Fits a drafted run to the GPUs and the main memory of this machine."""

from __future__ import annotations

from collections.abc import Sequence

from gvm_stream.common.gpu_info import BFLOAT16, FLOAT16, OLDEST_FOR_VLLM, Gpu
from gvm_stream.common.processes.system import total_memory, usable_cpus
from gvm_stream.config import Config
from gvm_stream.config.printing import toml_value
from gvm_stream.runner.gpus.assignment import vllm_problem
from gvm_stream.runner.gpus.fitting import (
    PREFILL,
    RECOMPUTE,
    WORTH_AN_ADAPTER,
    Keys,
    changed,
    faster_with_adapter,
    fit,
    native_dtype,
)
from gvm_stream.runner.gpus.placement import names_of, place, shortage
from gvm_stream.runner.gpus.reward_models import DEVICE, fit_with_reward_models
from gvm_stream.runner.gpus.timing import BatchSeconds, running_rollouts, shares_gpus
from gvm_stream.runner.setup.draft import Draft
from gvm_stream.stream.sizing.memory_needs import shape_of

REASONS = {
    "model.dtype": "nothing fits in float32",
    "producer.engine": "the run does not fit with vLLM, which needs more memory",
    "learner.lora_rank": "training all weights does not fit, so an adapter is trained (LoRA)",
    "model.quantization": "the whole weights do not fit under the adapter, and are rounded to 4 bits (QLoRA)",
    "learner.optimizer": "AdamW's moments do not fit in float32",
    RECOMPUTE: "no faster plan has room for all activations",
    "learner.offload_activations": "the inputs of the layers do not fit, and wait in main memory",
    "learner.offload_state": "weights and optimiser do not fit, and stay in main memory",
    "learner.micro_batch_tokens": "larger passes do not fit",
    "producer.slots": "more responses at a time do not fit",
    PREFILL: "shorter prefills leave more memory for the cache",
    "learner.ranks": "GPUs for the learner in the division that is calculated to be fastest",
    "run.producers": "engines in that division",
}
FOR_SPEED = (
    f"training all weights would take over {WORTH_AN_ADAPTER:g} times as long, so an adapter is trained (LoRA); "
    "0 trains them all the same"
)


def as_fitted(draft: Draft, gpus: Sequence[Gpu], keys: Keys) -> Config:
    """Return the configuration that fitting would give, if the draft had these keys."""
    config = changed(draft.config(), keys)
    return changed(config, fit(config, shape_of(config.model.source), gpus, total_memory(), draft.fixed) or {})


def fitted_batch_seconds(draft: Draft, gpus: Sequence[Gpu], keys: Keys) -> float:
    """Return the calculated time of a batch, if the run were fitted with these keys."""
    config = as_fitted(draft, gpus, keys)
    return BatchSeconds.of(config, shape_of(config.model.source), gpus[0], shared=shares_gpus(config, len(gpus))).total


def rollouts_in_engines(draft: Draft, gpus: Sequence[Gpu], response: float, *, full: bool) -> float:
    """Return the number of rollouts of this mean length that all engines generate at a time, if the run were fitted
    as it is, or for engines that are always `full`."""
    config = as_fitted(draft, gpus, {"allocation.prompts_per_step": 1 << 20} if full else {})
    shape = shape_of(config.model.source)
    shared = shares_gpus(config, len(gpus))
    return config.run.producers * running_rollouts(config, shape, gpus[0], shared=shared, response=response)


def fit_to_gpus(draft: Draft, gpus: Sequence[Gpu]) -> None:
    """Change the keys that were not given so that the run fits, and note each change. Raise ConfigError, with settings
    that would fit, if the given ones leave no way."""

    def choose(key: str, value: object, reason: str) -> None:
        draft.revise(key, value, reason)
        draft.notes.append(f"For {machine}: {key} = {toml_value(value)}; {reason}.")

    oldest = min(gpus, key=lambda gpu: (gpu.capability, gpu.memory))
    machine = names_of(gpus)
    if (
        oldest.capability < OLDEST_FOR_VLLM
        and "producer.engine" not in draft.fixed
        and "producer.engine_options" not in draft
    ):
        choose("producer.engine", "transformers", "vLLM's wheels lack this GPU, and torch must be one for CUDA 12.6")
    if old := oldest.capability < BFLOAT16 and "model.dtype" not in draft:
        draft.decide("model.dtype", native_dtype(draft.config(), gpus), "")
    learner = draft.config().learner
    may_keep = RECOMPUTE not in draft.fixed and learner.device.startswith("cuda") and not learner.offload_activations
    config = changed(draft.config(), {RECOMPUTE: False} if may_keep else {})
    shape, reasons = shape_of(config.model.source), dict(REASONS)
    keys = fit_with_reward_models(config, shape, gpus, total_memory(), draft.fixed)
    if keys is not None and len(gpus) == 1 and DEVICE not in keys:
        faster = faster_with_adapter(config, keys, shape, gpus[0], total_memory(), draft.fixed)
        if faster is not None:
            keys = faster
            reasons["learner.lora_rank"] = FOR_SPEED
    if old and "model.dtype" not in (keys or {}):
        choose("model.dtype", config.model.dtype, _reason_for_dtype(config, oldest))
    if "model.dtype" in draft.fixed and config.model.dtype == "bfloat16" and oldest.capability < BFLOAT16:
        native = native_dtype(config, gpus)
        draft.notes.append(f'For {machine}: bfloat16 is emulated, which is slow; this GPU computes in "{native}".')
    if keys is None:
        place(draft.config(), gpus)  # which lets pass what may just fit
        if problem := shortage(draft.config(), gpus):
            draft.notes.append(f"For {machine}: with the given keys, {problem}.")
        return
    if may_keep:
        draft.revise(RECOMPUTE, False, "all activations fit, so no layer is computed twice")
    if device := keys.pop(DEVICE, None):  # `changed` takes no such key
        choose(DEVICE, device, "a GPU has room for the reward models")
    fitted = changed(config, keys)
    if problem := vllm_problem(fitted, shape, oldest):
        reasons["producer.engine"] = problem
    elif fitted.sends_adapters:
        reasons["producer.engine"] = "vLLM has no kernels or no room for the adapter here"
    for key in filter(keys.__contains__, REASONS):
        choose(key, keys[key], reasons[key])
    config = draft.config()
    if config.learner.offload_state:
        threads = max(1, (int(usable_cpus()) - config.run.producers) // (config.learner.ranks or 1))
        draft.decide("learner.threads", threads, "the optimiser steps on the processors that producers leave")
    if "learner.lora_rank" in keys and draft.given("learner.lr") not in ("", "auto"):
        draft.notes.append("learner.lr stays as given; an adapter usually takes ten times the rate of whole weights.")


def _reason_for_dtype(config: Config, gpu: Gpu) -> str:
    reason = f"compute capability {gpu.capability} has no bfloat16"
    if config.model.dtype == "float32" and gpu.capability >= FLOAT16:
        return f"{reason}, and the model overflows in float16"
    return reason
