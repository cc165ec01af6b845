"""Searches for the settings and the division with which a run fits on a machine and is fastest."""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping, Sequence
from copy import copy
from importlib.util import find_spec
from itertools import product
from operator import attrgetter
from typing import Any

from msgspec.structs import force_setattr, replace

from gvm_stream.common.gpu_info import BFLOAT16, FLOAT16, Gpu
from gvm_stream.config import Config
from gvm_stream.config.rules.engine import adapter_problem, needs_bfloat16_on_vllm
from gvm_stream.methods import float16_suits
from gvm_stream.runner.gpus.assignment import MIN_SLOTS, DoesNotFit, has_local_engines
from gvm_stream.runner.gpus.free_memory import assign_free
from gvm_stream.runner.gpus.timing import BatchSeconds, batch_seconds
from gvm_stream.stream.sizing.memory_needs import PREFILL_OPTION, Shape, engine_devices

Keys = dict[str, Any]
LORA_RANK, QUANTIZATION = 16, "nf4-double"
MIN_TOKENS, SHORT_PREFILL = 1024, 2048
MIN_SLOTS_QUANTIZED = 8
"""Fewest slots for a 4-bit model, after which no remedy is left."""
PREFILL = f"producer.engine_options.{PREFILL_OPTION}"
RECOMPUTE = "learner.gradient_checkpointing"
WORTH_A_KEY = 1.02
"""Speed-up from which a size is lowered although it fits."""
WORTH_AN_ADAPTER = 1.25
"""Speed-up from which an adapter is trained on one GPU although all weights fit. Its cheaper passes alone give less."""
WORTH_SAYING = 1.15
"""Speed-up from which another division is advised."""


def fit(config: Config, shape: Shape, gpus: Sequence[Gpu], memory: int, fixed: Container[str] = ()) -> Keys | None:
    """Return the keys to change, none of them `fixed`, with which the run fits on `gpus` and in `memory` bytes of main
    memory; None if there are none. The first remedy that can fit is taken, with its fastest sizes and division."""
    for remedy in _remedies(config, gpus, fixed):
        if (keys := _fastest(changed(config, remedy), shape, gpus, memory, fixed)) is not None:
            return _changed_keys(config, remedy | keys)
    return None


def faster_with_adapter(
    config: Config, keys: Keys, shape: Shape, gpu: Gpu, memory: int, fixed: Container[str]
) -> Keys | None:
    """Return the keys for an adapter on one GPU, if the fitting `keys` train all weights and are much slower. That is
    so if the learner leaves the engine little room. A given learning rate is meant for all weights."""
    whole = changed(config, keys)
    if whole.learner.lora_rank or "learner.lora_rank" in fixed or whole.learner.lr != "auto":
        return None
    if not has_local_engines(whole):
        return None
    adapter: Keys = {"learner.lora_rank": LORA_RANK}
    if (sizes := _fastest(changed(config, adapter), shape, [gpu], memory, fixed)) is None:
        return None
    with_whole = BatchSeconds.of(whole, shape, gpu, shared=True).total
    with_adapter = BatchSeconds.of(changed(config, adapter | sizes), shape, gpu, shared=True).total
    return adapter | sizes if with_whole > WORTH_AN_ADAPTER * with_adapter else None


def _fastest(config: Config, shape: Shape, gpus: Sequence[Gpu], memory: int, fixed: Container[str]) -> Keys | None:
    """Return the fastest sizes and division that fit. GPUs are shared only if nothing else does."""
    sizes = _sizes(config, fixed)
    for shared in (False, True):
        divisions = _divisions(config, len(gpus), fixed, shared=shared)
        possible = [one for one in divisions if _fits(changed(config, one | sizes[-1]), shape, gpus, memory)]
        tried = [(keys := one | size, changed(config, keys)) for one in possible for size in sizes]
        tried.sort(key=lambda pair: _preference(pair[0], pair[1], shape, gpus[0], shared=shared))
        for keys, candidate in tried:
            if _fits(candidate, shape, gpus, memory):
                return keys
    return None


def faster_division(
    config: Config, shape: Shape, gpus: Sequence[Gpu], memory: int, measured: Mapping[str, float] | None = None
) -> tuple[Keys, float] | None:
    """Return a division that fits and is clearly faster than that of `config`, with its speed-up. `measured` are the
    sides' seconds for a batch; the calculation then says only how they change with the number of GPUs."""
    calculated = _sides(config, shape, gpus[0])
    now = (measured["training"], measured["generation"]) if measured else calculated
    verifying = measured["verification"] * config.run.producers if measured else 0.0

    def seconds(keys: Keys) -> float:
        other = changed(config, keys)
        sides = zip(now, _sides(other, shape, gpus[0]), calculated, strict=True)
        training, sampling = (took * then / before for took, then, before in sides)
        return batch_seconds(config, training, max(sampling, verifying / other.run.producers))

    for keys in sorted(_divisions(config, len(gpus), (), shared=False), key=seconds):
        if seconds({}) > WORTH_SAYING * seconds(keys) and _fits(changed(config, keys), shape, gpus, memory):
            return keys, seconds({}) / seconds(keys)
    return None


def changed(config: Config, keys: Keys) -> Config:
    """Return `config` with other values. They are not validated, which would take most of the time of a search."""
    config = copy(config)
    for key, value in keys.items():
        section, name, *option = key.split(".")
        new = config.producer.engine_options | {option[0]: value} if option else value
        force_setattr(config, section, replace(getattr(config, section), **{name: new}))
    return config


def _changed_keys(config: Config, keys: Keys) -> Keys:
    return {key: value for key, value in keys.items() if key == PREFILL or attrgetter(key)(config) != value}


def _remedies(config: Config, gpus: Sequence[Gpu], fixed: Container[str]) -> Iterator[Keys]:
    """Yield what saves memory, the least drastic first."""
    activations: Keys = {RECOMPUTE: True, "learner.offload_activations": True}
    state: Keys = {RECOMPUTE: True, "learner.offload_state": True}
    savings = [{}, activations, state, activations | state]
    lora, seen = {"learner.lora_rank": config.learner.lora_rank or LORA_RANK}, []
    for bits, dtype, adapter in product(_fewer_bits(config), _types(config, gpus), ({}, lora)):
        for engine, saving in product(_engines(changed(config, bits | dtype | adapter)), savings):
            keys = _changed_keys(config, bits | dtype | adapter | engine | saving)
            if "producer.engine" in keys and config.producer.device == "cpu":  # which vLLM disregards
                keys["producer.device"] = "cuda"
            if keys not in seen and not any(key in fixed for key in keys):
                seen.append(keys)
                yield keys


def native_dtype(config: Config, gpus: Sequence[Gpu]) -> str:
    """Return the fastest type in which all these GPUs can compute the run's models."""
    oldest = min(gpu.capability for gpu in gpus)
    if oldest >= BFLOAT16:
        return "bfloat16"
    return "float16" if oldest >= FLOAT16 and float16_suits(config) else "float32"


def _types(config: Config, gpus: Sequence[Gpu]) -> list[Keys]:
    """Return the types to try, each with its engine. On GPUs without bfloat16, the transformers engine can do what
    vLLM cannot: it has kernels for all heads, and torch emulates bfloat16."""
    producer, native = config.producer, native_dtype(config, gpus)
    types: list[Keys] = [{"model.dtype": dtype} for dtype in (config.model.dtype, native)]
    if native == "bfloat16":
        return types
    with_emulated = [*types, {"model.dtype": "bfloat16"}]
    if producer.engine != "vllm":
        return with_emulated
    in_vllm = [] if needs_bfloat16_on_vllm(config.model.source) else types
    if producer.engine_options or producer.weights == "nccl":
        return in_vllm
    return in_vllm + [keys | {"producer.engine": "transformers"} for keys in with_emulated]


def _fewer_bits(config: Config) -> list[Keys]:
    """Return no change, 8-bit moments, 4-bit weights and both, as far as they can be had."""
    if find_spec("bitsandbytes") is None:
        return [{}]
    moments: list[Keys] = [{}] + [{"learner.optimizer": "adamw_8bit"}] * (config.learner.optimizer == "adamw")
    weights: list[Keys] = [{}] + [{"model.quantization": QUANTIZATION}] * (not config.model.quantized)
    return [one | other for one, other in product(weights, moments)]


def _engines(config: Config) -> list[Keys]:
    """Return the engines that can take the learner's updates. That of transformers needs less memory than vLLM."""
    if not config.sends_adapters:
        return [{}]
    replaceable = config.producer.engine == "vllm" and not config.producer.engine_options
    engines: list[Keys] = [{}] + [{"producer.engine": "transformers"}] * replaceable
    return [one for one in engines if not adapter_problem(changed(config, one))]


def _sizes(config: Config, fixed: Container[str]) -> list[Keys]:
    """Return the sizes of passes and of engines, with layers kept or recomputed; the last take least memory."""

    def halves(key: str, least: int) -> list[Keys]:
        first = attrgetter(key)(config)
        smaller = range(1, (first // least).bit_length()) if key not in fixed else ()
        return [{}, *({key: first >> times} for times in smaller)]

    producer = config.producer
    fewest = MIN_SLOTS_QUANTIZED if config.model.quantized else MIN_SLOTS
    slots = halves("producer.slots", fewest) if has_local_engines(config) else [{}]
    prefills: list[Keys] = [{}]
    if producer.engine == "vllm" and PREFILL_OPTION not in producer.engine_options and producer.slots < SHORT_PREFILL:
        prefills.append({PREFILL: SHORT_PREFILL})
    layers: list[Keys] = [{}]
    if not config.learner.gradient_checkpointing and RECOMPUTE not in fixed:
        layers.append({RECOMPUTE: True})
    passes = halves("learner.micro_batch_tokens", MIN_TOKENS)
    return [a | b | c | d for a, b, c, d in product(layers, passes, slots, prefills)]


def _divisions(config: Config, count: int, fixed: Container[str], *, shared: bool) -> list[Keys]:
    """Return the divisions of `count` GPUs in which each has one process, or in which some are `shared`."""
    learner, devices = config.learner, engine_devices(config)
    if ":" in learner.device and not learner.ranks and "learner.ranks" not in fixed:
        return [{"learner.ranks": 1}] * shared
    if not has_local_engines(config) or learner.device != "cuda" or ":" in config.producer.device or count == 1:
        return [{}] if shared else []
    own_ranks, own_producers = "learner.ranks" in fixed, "run.producers" in fixed
    found = []
    for producers in [config.run.producers] if own_producers else range(1, count // devices + 1):
        spare = count - producers * devices
        ranks = learner.ranks if own_ranks and learner.ranks else count if shared else spare
        if ranks > 0 and shared == (ranks > spare) and (own_producers or spare - ranks < devices):
            found.append({"run.producers": producers} | ({} if own_ranks else {"learner.ranks": ranks}))
    return [{}] if shared and not found else found


def _fits(config: Config, shape: Shape, gpus: Sequence[Gpu], memory: int) -> bool:
    try:
        assign_free(config, shape, gpus, memory, strict=True)
    except DoesNotFit:
        return False
    return True


def _sides(config: Config, shape: Shape, gpu: Gpu) -> tuple[float, float]:
    seconds = BatchSeconds.of(config, shape, gpu)
    return seconds.training, seconds.sampling


def _preference(keys: Keys, config: Config, shape: Shape, gpu: Gpu, *, shared: bool) -> tuple[float, float]:
    seconds = BatchSeconds.of(config, shape, gpu, shared=shared)
    return seconds.total * WORTH_A_KEY ** len(keys), seconds.training + seconds.sampling
