"""Fits an assignment of GPUs into the memory that other processes, such as the user's notebook, have left."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from gvm_stream.common.gpu_info import Gpu
from gvm_stream.config import Config
from gvm_stream.runner.gpus.assignment import DoesNotFit, Placement, assign
from gvm_stream.stream.sizing.memory_needs import VLLM_SHARE, Shape

UTILIZATION = "gpu_memory_utilization"
"""Option of vLLM with its share of a GPU's whole memory. It does not start unless that much is free."""


def assign_free(
    config: Config, shape: Shape, gpus: Sequence[Gpu], memory: int, *, strict: bool = False
) -> dict[str, Placement]:
    """Return what `assign` does, without the memory that is in use. That of GPUs which the run does not take, such as
    those of a server, changes nothing."""
    placements = assign(config, shape, gpus, memory, strict=strict)
    if not any(gpu.used for gpu in gpus):
        return placements
    whole = {gpu.number: gpu for gpu in gpus}
    if "learner" in placements and _free_share(own := placements["learner"].gpus, whole) == 1:
        config = replace(config, learner=replace(config.learner, ranks=len(own)))  # whatever the others have left
    smaller: dict[Gpu, Gpu] = {}
    while occupied := [gpu for one in placements.values() for gpu in one.gpus + one.reward_gpus if gpu.used]:
        smaller |= {gpu: gpu._replace(memory=max(1, gpu.memory - gpu.used), used=0) for gpu in occupied}
        engines = [gpu for name, one in placements.items() for gpu in one.gpus if name != "learner"]
        scaled = _with_utilization_of(config, _free_share(engines, whole))
        try:
            placements = assign(scaled, shape, [smaller.get(gpu, gpu) for gpu in gpus], memory, strict=strict)
        except DoesNotFit as error:
            held = " and ".join(f"{gpu.used / 2**30:.1f} GiB of GPU {gpu.number}" for gpu in smaller)
            raise DoesNotFit(f"{held} are in use, by this program or another, and with the rest {error}") from error
    return {name: _on_whole_gpus(config, name, one, whole) for name, one in placements.items()}


def _free_share(gpus: Sequence[Gpu], whole: Mapping[str, Gpu]) -> float:
    return max(0.001, min((1 - whole[gpu.number].used / whole[gpu.number].memory for gpu in gpus), default=1))


def _with_utilization_of(config: Config, free: float) -> Config:
    """Return the configuration with the user's `UTILIZATION` as a share of the free memory."""
    options = config.producer.engine_options
    if UTILIZATION not in options:
        return config
    options = options | {UTILIZATION: min(1, round(float(options[UTILIZATION]) / free, 3))}
    return replace(config, producer=replace(config.producer, engine_options=options))


def _on_whole_gpus(config: Config, name: str, placement: Placement, whole: Mapping[str, Gpu]) -> Placement:
    """Return a placement on the real GPUs, whose process does not count on all of their memory."""
    free, learner, settings = _free_share(placement.gpus, whole), config.learner, placement.settings
    if free < 1 and name == "learner":
        if len(placement.gpus) > 1 and learner.reduce_gradients == "auto" and not learner.lora_rank:
            settings += ("learner.reduce_gradients=pass",)
    elif free < 1 and config.producer.engine == "vllm" and not placement.cache:
        share = min(float(config.producer.engine_options.get(UTILIZATION, 1)), VLLM_SHARE * free)
        settings += (f"producer.engine_options.{UTILIZATION}={share:.3f}",)
    return placement._replace(
        gpus=tuple(whole[gpu.number] for gpu in placement.gpus),
        reward_gpus=tuple(whole[gpu.number] for gpu in placement.reward_gpus),
        share=round(placement.share * free, 3),
        settings=tuple(dict.fromkeys(settings)),
    )
