"""Assigns GPUs and their memory to the processes of a run as it is configured."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from gvm_stream.common.gpu_info import BFLOAT16, Gpu
from gvm_stream.config import Config
from gvm_stream.errors import ConfigError
from gvm_stream.runner.gpus.timing import training_seconds
from gvm_stream.stream.sizing.memory_needs import (
    DTYPE_BYTES,
    USABLE,
    VLLM_SHARE,
    Shape,
    cache_bytes,
    cache_rows,
    engine_bytes,
    engine_devices,
    learner_memory,
    main_memory_bytes,
    reward_model_bytes,
)

MIN_SLOTS, CACHE_SHARE = 16, 0.5
"""Minimum number of rollouts in a chosen cache of vLLM, and their length as a share of the maximum. Producers ask for
no more than it holds."""
MAX_HEAD_BYTES = 512
"""Largest head whose attention kernel in vLLM fits the shared memory of a T4 (`benchmarks/gpu/attention_memory.py`)."""
OFFLOADING_SHARE = 0.85
"""Share of the main memory that a chosen offloading may fill, for the whole run."""
OWN_MEMORY = ("kv_cache_memory_bytes", "cpu_offload_gb", "quantization")
"""Options with which the memory of vLLM is the user's to plan."""


class DoesNotFit(ConfigError):
    """The run needs more memory than the machine has, or a type that its GPUs lack."""


class Placement(NamedTuple):
    """The GPUs, memory and config overrides assigned to a process."""

    gpus: tuple[Gpu, ...]
    numbered: str = ""
    """Key of the configuration that names one of several GPUs by its number, if there is one."""
    cache: int = 0
    """Bytes of the key-value cache on each of the GPUs; 0 if vLLM may fill them."""
    share: float = 0.0
    """Share of the GPU's memory that the process takes in all; 0 if it may take everything."""
    settings: tuple[str, ...] = ()
    """Further keys with their values."""
    reward_gpus: tuple[Gpu, ...] = ()
    """The GPU of a producer's reward models, if they have their own."""

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables that show these GPUs alone to the process."""
        if not self.gpus + self.reward_gpus:
            return {}
        numbers = ",".join(gpu.number for gpu in self.gpus + self.reward_gpus)
        return {"CUDA_DEVICE_ORDER": "PCI_BUS_ID", "CUDA_VISIBLE_DEVICES": numbers}

    @property
    def overrides(self) -> list[str]:
        """Arguments for the process, which change its configuration."""
        found = [f"--{self.numbered}=cuda"] if self.numbered else []  # the process sees no GPU but its own
        if self.cache:
            options = {"kv_cache_memory_bytes": self.cache, "gpu_memory_utilization": self.share}
            found += [f"--producer.engine_options.{name}={value}" for name, value in options.items()]
        return found + [f"--{setting}" for setting in self.settings]


def has_local_engines(config: Config) -> bool:
    """Return whether the producers compute on GPUs themselves."""
    producer = config.producer
    return producer.engine == "vllm" or (not producer.uses_vllm and producer.device != "cpu")


def assign(
    config: Config, shape: Shape, gpus: Sequence[Gpu], memory: int, *, strict: bool = False
) -> dict[str, Placement]:
    """Return what `placement.place` does, for `memory` bytes of main memory, or raise DoesNotFit. With `strict`, also
    raise it for what a user may try: a small cache, and `learner.ranks` that seem too few."""
    device, need = config.verifier.reward_model.device, config.run.producers * reward_model_bytes(config)
    if not need or device == "cpu":
        return _assign(config, shape, gpus, memory - need, 0, strict=strict)
    if has_local_engines(config) and (device == "cuda" or (device == "cuda:0" and len(gpus) == 1)):
        return _assign(config, shape, gpus, memory, reward_model_bytes(config), strict=strict)
    if device != f"cuda:{len(gpus) - 1}" or len(gpus) == 1:
        raise ConfigError(
            f'verifier.reward_model.device = "{device}" with {len(gpus)} GPUs: expected "cpu", "cuda" beside an '
            "engine on a GPU, or the last of several GPUs, which the reward models then have to themselves"
        )
    *others, own = gpus
    if need > USABLE * own.memory:
        raise DoesNotFit(f"the reward models of all producers need {_gib(need)} on GPU {own.number}")
    placements = _assign(config, shape, others, memory, 0, strict=strict)
    for name in (f"producer-{number}" for number in range(config.run.producers)):
        engine = placements.get(name, Placement(()))
        setting = f"verifier.reward_model.device=cuda:{len(engine.gpus)}"
        placements[name] = engine._replace(reward_gpus=(own,), settings=(*engine.settings, setting))
    return placements


def _assign(
    config: Config, shape: Shape, gpus: Sequence[Gpu], memory: int, rewards: int, *, strict: bool
) -> dict[str, Placement]:
    """`rewards` is the memory of the reward models beside each engine."""
    if has_local_engines(config):  # before memory, of which less would not help
        _check_kernels(config, shape, max(gpus, key=lambda gpu: gpu.capability))
    placements: dict[str, Placement] = {}
    busy: Counter[Gpu] = Counter()
    learner: tuple[Gpu, ...] = ()
    if config.learner.device.startswith("cuda"):
        ranks = _ranks(config, shape, gpus)
        number = _named("learner.device", config.learner.device, gpus, ranks)
        learner = tuple(gpus[number or 0 :][:ranks])
        placements["learner"] = Placement(learner, "" if number is None else "learner.device")
        busy.update(learner)
    producer, needed = config.producer, engine_devices(config)
    if has_local_engines(config):
        if needed > len(gpus):
            raise ConfigError(f"a producer's engine is to run on {needed} GPUs, and there are {len(gpus)}")
        if shape.heads % int(parts := producer.engine_options.get("tensor_parallel_size", 1)):
            raise ConfigError(
                f"producer.engine_options.tensor_parallel_size = {parts}: expected a divisor of the model's "
                f"{shape.heads} attention heads"
            )
        first = _named("producer.device", producer.device, gpus, needed)
        others = [gpu for gpu in gpus if gpu not in learner]
        for producer_number in range(config.run.producers):
            free = sorted(others if len(others) >= needed else gpus, key=lambda gpu: busy[gpu])
            own = tuple(free if first is None else gpus[first:])[:needed]
            placements[f"producer-{producer_number}"] = Placement(own, "" if first is None else "producer.device")
            busy.update(own)
    if learner:
        alone = all(busy[gpu] == 1 for gpu in learner)  # or else an engine gets the room for whole gradients
        reduce = ["learner.reduce_gradients=pass"] * (len(learner) > 1 and not alone and _reduces_if_room(config))
        placements["learner"] = placements["learner"]._replace(settings=(f"learner.ranks={len(learner)}", *reduce))
    training = learner_memory(config, shape, len(learner)).total if learner else 0.0
    if strict and any(training > USABLE * gpu.memory for gpu in learner):
        raise DoesNotFit(f"the learner needs {_gib(training)} on GPU {min(learner, key=lambda gpu: gpu.memory).number}")
    engines = {
        name: _with_cache(config, shape, placement, busy, dict.fromkeys(learner, training), rewards, strict=strict)
        for name, placement in placements.items()
        if name != "learner"
    }
    need = main_memory_bytes(config, shape, len(learner), len(engines)) if learner else 0
    if need > memory * (OFFLOADING_SHARE if strict and config.learner.offload_state else 1):
        usable = f", of which offloading may use {OFFLOADING_SHARE:.0%}" * (need <= memory)
        raise DoesNotFit(f"the processes need {_gib(need)} of main memory, and there are {_gib(memory)}{usable}")
    return placements | engines


def _ranks(config: Config, shape: Shape, gpus: Sequence[Gpu]) -> int:
    """Return `learner.ranks`, or else the fewest GPUs that hold the learner and those that the producers leave, as far
    as they make it faster."""
    if wanted := config.learner.ranks:
        if wanted > len(gpus):
            raise ConfigError(f"learner.ranks = {wanted} needs a GPU for each, and there are {len(gpus)}")
        return wanted
    smallest = min(gpu.memory for gpu in gpus)
    needs = {ranks: learner_memory(config, shape, ranks).total for ranks in range(1, len(gpus) + 1)}
    fitting = [ranks for ranks, need in needs.items() if need <= USABLE * smallest]
    if not fitting:
        where = f"each of {len(gpus)} GPUs" if len(gpus) > 1 else "a GPU"
        raise DoesNotFit(f"the learner needs {_gib(needs[len(gpus)])} on {where} of {smallest / 2**30:.0f} GiB")
    named = ":" in config.learner.device + config.producer.device
    spare = len(gpus) - config.run.producers * engine_devices(config) if has_local_engines(config) and not named else 0
    possible = [ranks for ranks in fitting if ranks <= spare] or fitting[:1]
    return min(possible, key=lambda ranks: training_seconds(config, shape, gpus[0], ranks))


def _reduces_if_room(config: Config) -> bool:
    return config.learner.reduce_gradients == "auto" and not config.learner.lora_rank


def _named(key: str, device: str, gpus: Sequence[Gpu], needed: int) -> int | None:
    """Return the number of the first GPU that a device names, or None if it names none. Raise ConfigError if there are
    not `needed` GPUs from there on."""
    _, named, number = device.partition(":")
    if not named:
        return None
    if int(number) + needed > len(gpus):
        more = f", of which it needs {needed}" if needed > 1 else ""
        raise (DoesNotFit if int(number) < len(gpus) else ConfigError)(
            f'{key} = "{device}", and there are {len(gpus)} GPUs{more}'
        )
    return int(number)


def _with_cache(
    config: Config,
    shape: Shape,
    placement: Placement,
    busy: Mapping[Gpu, int],
    training: Mapping[Gpu, float],
    rewards: int,
    *,
    strict: bool,
) -> Placement:
    """Return the place of a producer, with the size of vLLM's cache if it shares a GPU. `training` has the bytes of the
    learner on its GPUs."""
    options, vllm, devices = config.producer.engine_options, config.producer.engine == "vllm", len(placement.gpus)
    for gpu in placement.gpus:
        _check_kernels(config, shape, gpu)
    alone = not rewards and all(busy[gpu] == 1 for gpu in placement.gpus)
    own_cache = options.get("kv_cache_memory_bytes", 0)
    if ":" in config.producer.engine or (not strict and (own_cache or (alone and options.keys() & OWN_MEMORY))):
        return placement
    fixed, longest = engine_bytes(config, shape) / devices, cache_bytes(config, shape, config.max_length) / devices
    full = cache_rows(config) * longest
    least = own_cache or (max(longest, strict * CACHE_SHARE * min(full, MIN_SLOTS * longest)) if vllm else full)

    def room(gpu: Gpu) -> float:
        own = (USABLE * gpu.memory - training.get(gpu, 0)) / (busy[gpu] - (gpu in training)) - rewards
        return min(own, float(options.get("gpu_memory_utilization", VLLM_SHARE if vllm else 1)) * gpu.memory) - fixed

    gpu = min(placement.gpus, key=room)
    if room(gpu) < least:
        engines, beside = busy[gpu] - (gpu in training), f", and the learner {_gib(training.get(gpu, 0))}"
        limit = f" with gpu_memory_utilization = {options.get('gpu_memory_utilization')}"
        raise DoesNotFit(
            f"GPU {gpu.number} ({gpu.memory / 2**30:.0f} GiB) is too small for its processes"
            f"{limit * ('gpu_memory_utilization' in options)}: "
            f"{f'each of {engines} engines' if engines > 1 else 'the engine'} needs {_gib(fixed + least)} with its "
            f"key-value cache{f', its reward models {_gib(rewards)}' * bool(rewards)}{beside * (gpu in training)}"
        )
    if alone or not vllm:
        return placement
    cache = int(min(room(gpu), full))
    share = max((cache + fixed) / gpu.memory for gpu in placement.gpus)
    return placement._replace(cache=cache, share=math.ceil(1000 * share) / 1000)


def vllm_problem(config: Config, shape: Shape, gpu: Gpu) -> str:
    """Return why vLLM has no kernels for the model on this GPU, or an empty string."""
    if gpu.capability >= BFLOAT16:
        return ""
    dtype = config.model.dtype
    where = f"on GPU {gpu.number} ({gpu.name}, compute capability {gpu.capability})"
    if dtype == "bfloat16":
        return f'vLLM has no model.dtype = "bfloat16" {where}'
    has_own_attention = any(option.startswith("attention_") for option in config.producer.engine_options)
    largest = MAX_HEAD_BYTES // DTYPE_BYTES[dtype]
    if shape.head_size > largest and not has_own_attention:
        return f"the model's head size is {shape.head_size}, and in {dtype} vLLM takes at most {largest} {where}"
    return ""


def _check_kernels(config: Config, shape: Shape, gpu: Gpu) -> None:
    if config.producer.engine == "vllm" and (problem := vllm_problem(config, shape, gpu)):
        raise DoesNotFit(problem)


def _gib(size: float) -> str:
    return f"{size / 2**30:.1f} GiB"
