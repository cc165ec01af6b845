"""Divides this machine among the processes of a run: its GPUs, the memory of a shared GPU, and its cores."""

from __future__ import annotations

import math
import os
import subprocess
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from gvm_stream.config import Config
from gvm_stream.errors import ConfigError
from gvm_stream.memory_needs import (
    USABLE,
    Shape,
    cache_bytes,
    cache_rows,
    engine_bytes,
    engine_devices,
    learner_memory,
    shape_of,
)
from gvm_stream.system import cpu_count


class Gpu(NamedTuple):
    number: str
    """GPU index as in CUDA_VISIBLE_DEVICES, in the order of the machine's slots."""
    name: str
    memory: int
    """GPU memory in bytes."""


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

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables that show these GPUs alone to the process."""
        if not self.gpus:
            return {}
        numbers = ",".join(gpu.number for gpu in self.gpus)
        return {"CUDA_DEVICE_ORDER": "PCI_BUS_ID", "CUDA_VISIBLE_DEVICES": numbers}

    @property
    def overrides(self) -> list[str]:
        """Arguments for the process, which change its configuration."""
        found = [f"--{self.numbered}=cuda"] if self.numbered else []  # the process sees no GPU but its own
        if self.cache:
            options = {"kv_cache_memory_bytes": self.cache, "gpu_memory_utilization": self.share}
            found += [f"--producer.engine_options.{name}={value}" for name, value in options.items()]
        return found + [f"--{setting}" for setting in self.settings]


def visible_gpus() -> list[Gpu]:
    """Return the GPUs that processes started here would see, or an empty list without NVIDIA's driver."""
    query = ("nvidia-smi", "--query-gpu=index,uuid,name,memory.total", "--format=csv,noheader,nounits")
    try:
        answer = subprocess.run(query, capture_output=True, text=True, check=True, timeout=60).stdout
    except (OSError, subprocess.SubprocessError):
        return []
    found = {}
    for line in answer.splitlines():
        index, uuid, name, mebibytes = (part.strip() for part in line.split(","))
        if mebibytes.isdigit():  # a GPU that is divided into several has no memory of its own
            found[index] = found[uuid] = Gpu(index, name, int(mebibytes) << 20)
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    wanted = list(found) if visible is None else [part.strip() for part in visible.split(",")]
    return list(dict.fromkeys(found[name] for name in wanted if name in found))


def place(config: Config, gpus: Sequence[Gpu]) -> dict[str, Placement]:
    """Return the place of the learner and of every producer that `gvm-stream run` starts, by name. Processes that use
    no GPU have no place.

    The learner gets the first GPUs and the producers the others. Only if there are too few do they share the learner's.
    Raise ConfigError if the processes do not fit.
    """
    if not gpus:
        return {}
    placements: dict[str, Placement] = {}
    busy: Counter[Gpu] = Counter()
    learner: tuple[Gpu, ...] = ()
    if config.learner.device.startswith("cuda"):
        ranks = learner_ranks(config, gpus)
        number = _named("learner.device", config.learner.device, gpus, ranks)
        learner = tuple(gpus[number or 0 :][:ranks])
        placements["learner"] = Placement(learner, "" if number is None else "learner.device")
        busy.update(learner)
    producer, needed = config.producer, engine_devices(config)
    if producer.engine == "vllm" or (not producer.uses_vllm and producer.device != "cpu"):
        if needed > len(gpus):
            raise ConfigError(f"a producer's engine is to run on {needed} GPUs, and there are {len(gpus)}")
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
    if producer.engine != "vllm" or max(busy.values(), default=0) < 2:
        return placements
    shape = shape_of(config.model.source)
    return {
        name: placement if name == "learner" else _shared(config, shape, placement, busy, learner)
        for name, placement in placements.items()
    }


def learner_ranks(config: Config, gpus: Sequence[Gpu]) -> int:
    """Return `learner.ranks`, or the fewest GPUs on which the learner fits. Raise ConfigError if there are too few."""
    if wanted := config.learner.ranks:
        if wanted > len(gpus):
            raise ConfigError(f"learner.ranks = {wanted} needs a GPU for each, and there are {len(gpus)}")
        return wanted
    shape, smallest = shape_of(config.model.source), min(gpu.memory for gpu in gpus)
    needs = [learner_memory(config, shape, ranks).total for ranks in range(1, len(gpus) + 1)]
    if min(needs) > USABLE * smallest:
        raise ConfigError(
            f"the learner needs {needs[-1] / 2**30:.1f} GiB on each of {len(gpus)} GPUs of {smallest / 2**30:.0f} GiB; "
            "expected more GPUs, a lower learner.micro_batch_tokens, or one of learner.gradient_checkpointing, "
            "lora_rank and offload_state. To try all the same, set learner.ranks"
        )
    return next(ranks for ranks, need in enumerate(needs, 1) if need <= USABLE * smallest)


def openmp_environment(config: Config) -> dict[str, str]:
    """Return the variable that keeps idle threads from spinning, if the processes have more threads than cores."""
    threads = config.learner.threads * (config.learner.ranks or 1) + config.producer.threads * config.run.producers
    crowded = threads > cpu_count() and "OMP_WAIT_POLICY" not in os.environ
    return {"OMP_WAIT_POLICY": "PASSIVE"} if crowded else {}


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
        raise ConfigError(f'{key} = "{device}", and there are {len(gpus)} GPUs{more}')
    return int(number)


def _shared(
    config: Config, shape: Shape, placement: Placement, busy: Mapping[Gpu, int], learner: Sequence[Gpu]
) -> Placement:
    """Return the place of a producer with the size of its cache, if it shares a GPU."""
    options = config.producer.engine_options
    if all(busy[gpu] == 1 for gpu in placement.gpus) or "kv_cache_memory_bytes" in options:
        return placement
    devices = len(placement.gpus)
    fixed = engine_bytes(config, shape) / devices
    rooms = []
    for gpu in placement.gpus:
        training = learner_memory(config, shape, len(learner)).total if gpu in learner else 0.0
        engines = busy[gpu] - (gpu in learner)
        own = (USABLE * gpu.memory - training) / engines
        rooms.append(min(own, options.get("gpu_memory_utilization", 1.0) * gpu.memory) - fixed)
    longest = config.max_length
    cache = int(min(*rooms, cache_bytes(config, shape, cache_rows(config) * longest) / devices))
    min_bytes = cache_bytes(config, shape, longest) / devices
    if cache < min_bytes:
        gpu = placement.gpus[rooms.index(min(rooms))]
        raise ConfigError(
            f"GPU {gpu.number} ({gpu.memory / 2**30:.0f} GiB) is too small for the processes that share it: "
            f"{max(cache, 0) / 2**30:.1f} GiB are left for a producer's key-value cache, and one response may need "
            f"{min_bytes / 2**30:.1f} GiB. Take more GPUs, or lower learner.micro_batch_tokens"
        )
    share = max((cache + fixed) / gpu.memory for gpu in placement.gpus)
    return placement._replace(cache=cache, share=math.ceil(1000 * share) / 1000)


def described(placements: Mapping[str, Placement]) -> list[str]:
    """Return a line for every GPU that says which processes it has."""
    users: dict[Gpu, list[str]] = {}
    for name, placement in placements.items():
        cache = f" with a cache of {placement.cache / 2**30:.1f} GiB" if placement.cache else ""
        for gpu in placement.gpus:
            users.setdefault(gpu, []).append(name + cache)
    return [f"GPU {gpu.number} ({gpu.name}): {', '.join(names)}" for gpu, names in users.items()]
