"""Lets the runs of a user on one machine know of each other's GPU memory before they have filled it.

A run takes minutes to fill its memory, so nvidia-smi shows an empty GPU to all runs that start together. They therefore
plan in turn, and each keeps its plan in a locked file until it ends, however it ends.
"""

from __future__ import annotations

import fcntl
import os
import uuid
from collections import Counter
from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import msgspec

from gvm_stream.common.gpu_info import Gpu, gpu_uuids
from gvm_stream.config import Config
from gvm_stream.errors import ConfigError
from gvm_stream.runner.gpus.placement import Placement, place
from gvm_stream.stream.sizing.memory_needs import (
    VLLM_SHARE,
    cache_bytes,
    cache_rows,
    engine_bytes,
    learner_memory,
    reward_model_bytes,
    shape_of,
)
from gvm_stream.stream.weights.shared_folder import SharedFolder, is_held, opened


class Reservation(msgspec.Struct, frozen=True):
    """Bytes by the UUID of a GPU, since jobs of a cluster number the GPUs differently."""

    run: str
    planned: dict[str, int]
    foreign: dict[str, int]
    """What other programs held when the run began."""


@contextmanager
def reserved(config: Config, gpus: Sequence[Gpu], fixed: Container[str] = ()) -> Iterator[dict[str, Placement]]:
    """Yield what `place` returns for the memory that other runs leave, and keep it from later runs meanwhile."""
    if not gpus:
        yield {}
        return
    uuids = gpu_uuids()
    ids = {gpu.number: uuids.get(gpu.number, gpu.number) for gpu in gpus}
    with ExitStack() as stack:
        folder = stack.enter_context(closing(SharedFolder("", "gpus", ""))).folder
        with opened(folder / "turn", os.O_CREAT) as turn:
            fcntl.flock(turn, fcntl.LOCK_EX)
            others = [one for one in _reservations(folder) if one.planned.keys() & ids.values()]
            try:
                placements = place(config, [_beside(others, gpu, ids[gpu.number]) for gpu in gpus], fixed)
            except ConfigError as error:
                if not others:
                    raise
                raise ConfigError(f"{error}. {_advice(others)}") from error
            own = Reservation(
                os.path.abspath(config.run.dir).encode(errors="replace").decode(),
                {ids[number]: size for number, size in _planned(config, placements).items()},
                {ids[gpu.number]: max(0, gpu.used - _total(others, ids[gpu.number])) for gpu in gpus},
            )
            file = stack.enter_context((folder / f"{uuid.uuid4().hex}.json").open("wb", buffering=0))
            fcntl.flock(file, fcntl.LOCK_SH)
            file.write(msgspec.json.encode(own))
        yield placements


def _reservations(folder: Path) -> Iterator[Reservation]:
    """Yield those of the runs in progress, and delete the others."""
    for path in sorted(folder.glob("*.json")):
        if is_held(path):
            yield msgspec.json.decode(path.read_bytes(), type=Reservation)
        else:
            path.unlink()


def _total(others: Sequence[Reservation], gpu_id: str) -> int:
    return sum(one.planned.get(gpu_id, 0) for one in others)


def _beside(others: Sequence[Reservation], gpu: Gpu, gpu_id: str) -> Gpu:
    """Return the GPU as it will be once the other runs have filled their memory."""
    foreign = max((one.foreign[gpu_id] for one in others if gpu_id in one.planned), default=0)
    return gpu._replace(used=min(gpu.memory, max(gpu.used, foreign + _total(others, gpu_id))))


def _planned(config: Config, placements: Mapping[str, Placement]) -> Counter[str]:
    """Return the bytes that the processes will take, by the number of the GPU."""
    planned: Counter[str] = Counter()
    for name, placement in placements.items():
        for gpu in placement.gpus:
            planned[gpu.number] += int(_process_bytes(config, name, placement, gpu))
        if name != "learner" and config.verifier.reward_model.device != "cpu":
            for gpu in placement.reward_gpus or placement.gpus[:1]:
                planned[gpu.number] += int(reward_model_bytes(config))
    return planned


def _process_bytes(config: Config, name: str, placement: Placement, gpu: Gpu) -> float:
    shape, devices = shape_of(config.model.source), len(placement.gpus)
    if name == "learner":
        return learner_memory(config, shape, devices).total
    if config.producer.engine == "vllm":
        share = placement.share or config.producer.engine_options.get("gpu_memory_utilization", VLLM_SHARE)
        return float(share) * gpu.memory
    return (engine_bytes(config, shape) + cache_rows(config) * cache_bytes(config, shape, config.max_length)) / devices


def _advice(others: Sequence[Reservation]) -> str:
    runs = " and ".join(sorted(one.run for one in others))
    return f"Memory is reserved for {runs}: you can also wait for that, or choose other GPUs with CUDA_VISIBLE_DEVICES"
