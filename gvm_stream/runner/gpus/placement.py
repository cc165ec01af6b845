"""Divides this machine among the processes of a run: its GPUs, the memory of a shared GPU, and its cores."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Container, Iterator, Mapping, Sequence
from importlib.util import find_spec

from gvm_stream.common.gpu_info import Gpu as Gpu
from gvm_stream.common.gpu_info import visible_gpus as visible_gpus
from gvm_stream.common.processes.system import cpu_count, total_memory
from gvm_stream.config import Config
from gvm_stream.config.printing import toml_value
from gvm_stream.dependencies.installed import install_advice
from gvm_stream.errors import ConfigError
from gvm_stream.runner.gpus.assignment import DoesNotFit
from gvm_stream.runner.gpus.assignment import Placement as Placement
from gvm_stream.runner.gpus.fitting import Keys, changed, faster_division, fit
from gvm_stream.runner.gpus.free_memory import assign_free
from gvm_stream.stream.sizing.memory_needs import VLLM_SHARE, Shape, engine_devices, shape_of

LARGER = [(count, gib) for count in (1, 2, 4, 8) for gib in (24, 40, 80)]
"""Numbers and GiB of the GPUs that a refusal tries if no setting fits."""


def place(config: Config, gpus: Sequence[Gpu], fixed: Container[str] = ()) -> dict[str, Placement]:
    """Return the place of the learner and of every producer that `gvm-stream run` starts, by name. Processes that use
    no GPU have no place.

    The learner gets the first GPUs and the producers the others. Only if there are too few do they share the learner's.
    Raise ConfigError if the processes do not fit; it names keys with which they do, other than the `fixed` ones.
    """
    if not gpus:
        return {}
    shape = shape_of(config.model.source)
    try:
        return assign_free(config, shape, gpus, total_memory())
    except DoesNotFit as error:
        raise ConfigError(f"{error}; {_memory_advice(config, shape, gpus, fixed)}") from error


def shortage(config: Config, gpus: Sequence[Gpu]) -> str:
    """Return why a run that `place` lets try is likely to be short of memory, and what fits; else an empty string."""
    shape = shape_of(config.model.source)
    try:
        assign_free(config, shape, gpus, total_memory(), strict=True)
    except DoesNotFit as error:
        return f"memory is short: {error}; {_memory_advice(config, shape, gpus, ())}"
    return ""


def names_of(gpus: Sequence[Gpu]) -> str:
    kinds = Counter(f"{gpu.name} ({gpu.memory / 2**30:.0f} GiB)" for gpu in gpus)
    used = sum(gpu.used for gpu in gpus) / 2**30
    return " and ".join(f"{count} x {kind}" for kind, count in kinds.items()) + f", {used:.1f} GiB in use" * (used > 0)


def learner_ranks(config: Config, gpus: Sequence[Gpu]) -> int:
    """Return `learner.ranks`, or the fewest GPUs on which the learner fits by itself. Raise ConfigError as `place`."""
    if 0 < config.learner.ranks <= len(gpus):
        return config.learner.ranks
    alone = changed(config, {"producer.engine": "transformers", "producer.device": "cpu", "learner.device": "cuda"})
    empty = [gpu._replace(used=0) for gpu in gpus]  # the number must not depend on whether engines have started
    return len(place(alone, empty)["learner"].gpus)


def division_advice(
    config: Config,
    placements: Mapping[str, Placement],
    gpus: Sequence[Gpu],
    measured: Mapping[str, float] | None = None,
) -> str:
    """Return a sentence with a faster division of the GPUs, or an empty string. `measured` is
    `Status.batch_seconds`."""
    if "learner" not in placements or len(gpus) < 3:
        return ""
    config = changed(config, {"learner.ranks": len(placements["learner"].gpus)})
    if not (found := faster_division(config, shape_of(config.model.source), gpus, total_memory(), measured)):
        return ""
    basis = "by calculation,"
    if measured:
        basis = "a batch takes {training:.3g} s of training and {generation:.3g} s of sampling;".format(**measured)
    return f"{basis} it would be {found[1]:.1f} times as fast with {_listed(found[0])}"


def _memory_advice(config: Config, shape: Shape, gpus: Sequence[Gpu], fixed: Container[str]) -> str:
    for other in _fallback_settings(config, shape, len(gpus)):
        if (keys := fit(changed(config, other), shape, gpus, total_memory(), fixed)) is not None and other | keys:
            rate = ", which takes about ten times the learner.lr," * (config.learner.lr != "auto")
            adapter = f"as an adapter{rate} " * ("learner.lora_rank" in keys)
            return f"{adapter}it fits with {_listed(other | keys)}"
    advice = f"; QLoRA takes less: {install_advice('qlora')}" * (find_spec("bitsandbytes") is None)
    for memory in (total_memory(), *(gib << 30 for gib in (32, 64, 256, 1024) if gib << 30 > total_memory())):
        for count, gib in LARGER:
            larger = [Gpu(str(number), "", gib << 30) for number in range(max(count, len(gpus)))]
            if (keys := fit(config, shape, larger, memory, fixed)) is not None:
                return (
                    f"no setting fits here, but {len(larger)} x {gib} GiB of GPU memory and {memory / 2**30:.0f} GiB "
                    f"of main memory would do{f' with {_listed(keys)}' * bool(keys)}{advice}"
                )
    return "no setting fits on one machine; expected more GPUs, with the learner under torchrun on several hosts"


def _fallback_settings(config: Config, shape: Shape, count: int) -> Iterator[Keys]:
    """Yield no change, and then those that are advised but never chosen for a user."""
    yield {}
    options, prefix = config.producer.engine_options, "producer.engine_options."
    if "gpu_memory_utilization" in options:
        yield {f"{prefix}gpu_memory_utilization": VLLM_SHARE}
    if options:
        yield {"producer.engine_options": {}}
    for parts in (2, 4) if config.producer.engine == "vllm" else ():
        if parts * engine_devices(config) < count and not shape.heads % parts:
            yield {f"{prefix}tensor_parallel_size": parts}
    for times in range(1, (config.sampling.max_tokens // 256).bit_length()):
        tokens = config.sampling.max_tokens >> times
        yield {"sampling.max_tokens": tokens} | ({"eval.max_tokens": 0} if config.eval.max_tokens > tokens else {})


def _listed(keys: Keys) -> str:
    return ", ".join(f"{key} = {toml_value(value)}" for key, value in keys.items())


def openmp_environment(config: Config) -> dict[str, str]:
    """Return the variable that keeps idle threads from spinning, if the processes have more threads than cores."""
    threads = config.learner.threads * (config.learner.ranks or 1) + config.producer.threads * config.run.producers
    return openmp_for(threads)


def openmp_for(threads: int) -> dict[str, str]:
    crowded = threads > cpu_count() and "OMP_WAIT_POLICY" not in os.environ
    return {"OMP_WAIT_POLICY": "PASSIVE"} if crowded else {}


def described(placements: Mapping[str, Placement]) -> list[str]:
    """Return a line for every GPU that says which processes it has."""
    users: dict[Gpu, list[str]] = {}
    for name, placement in placements.items():
        cache = f" with a cache of {placement.cache / 2**30:.1f} GiB" if placement.cache else ""
        for gpu in placement.gpus:
            users.setdefault(gpu, []).append(name + cache)
        for gpu in placement.reward_gpus:
            users.setdefault(gpu, []).append(f"the reward models of {name}")
    return [f"GPU {gpu.number} ({gpu.name}): {', '.join(names)}" for gpu, names in users.items()]
