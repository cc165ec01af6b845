"""The NVIDIA GPUs of this machine, as nvidia-smi lists them. Asking CUDA would take seconds, and memory on each."""

from __future__ import annotations

import ctypes
import os
import subprocess
from typing import NamedTuple

from gvm_stream.dependencies.installed import build_of
from gvm_stream.errors import ConfigError

BFLOAT16 = 8.0
"""Compute capability from which a GPU has bfloat16, flash attention and TF32."""
FLOAT16 = 7.0
"""Compute capability from which a GPU has tensor cores, which multiply float16."""
OLDEST_FOR_VLLM = 7.5
"""Lowest compute capability of CUDA 13, for which the wheels of vLLM are built."""
IDLE_BYTES = 256 << 20
"""Memory in use up to which a GPU counts as empty. The margins of a plan cover it."""
OLDEST_DRIVERS = {12: 525, 13: 580}
"""Oldest release of NVIDIA's driver, by the major version of CUDA."""


class Gpu(NamedTuple):
    number: str
    """GPU index as in CUDA_VISIBLE_DEVICES, in the order of the machine's slots."""
    name: str
    memory: int
    """GPU memory in bytes."""
    capability: float = 9.0
    """Compute capability, such as 7.5 for a T4."""
    used: int = 0
    """Bytes of `memory` that processes hold already."""


def visible_gpus() -> list[Gpu]:
    """Return the GPUs that processes started here would see, or an empty list without NVIDIA's driver."""
    found = {}
    for row in _listed():
        match row:
            case [index, uuid, name, mebibytes, *rest] if mebibytes.isdigit():  # with MIG, a GPU has no memory itself
                capability = [float(one) for one in rest[:1] if one.replace(".", "", 1).isdigit()]
                used = sum(int(one) << 20 for one in rest[1:] if one.isdigit())
                gpu = Gpu(index, name, int(mebibytes) << 20, used=used * (used > IDLE_BYTES))
                found[index] = found[uuid] = gpu._replace(capability=capability[0]) if capability else gpu
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    wanted = list(found) if visible is None else [part.strip() for part in visible.split(",")]
    return list(dict.fromkeys(found[name] for name in wanted if name in found))


def gpu_uuids() -> dict[str, str]:
    """Return the UUID of each GPU, by its number."""
    return {row[0]: row[1] for row in _listed() if len(row) > 1}


def _listed() -> list[list[str]]:
    fields = "index,uuid,name,memory.total,compute_cap,memory.used"
    query = ("nvidia-smi", f"--query-gpu={fields}", "--format=csv,noheader,nounits")
    try:
        answer = subprocess.run(query, capture_output=True, text=True, check=True, timeout=60).stdout
    except (OSError, subprocess.SubprocessError):
        return []
    return [[part.strip() for part in line.split(",")] for line in answer.splitlines()]


def check_driver() -> None:
    """Raise ConfigError if NVIDIA's driver is too old for torch, which would still count the GPUs. The driver's library
    is asked, which initialises nothing: with NVIDIA's compatibility package it is newer than the driver's release."""
    number = ctypes.c_int()
    try:
        ctypes.CDLL("libcuda.so.1").cuDriverGetVersion(ctypes.pointer(number))
    except OSError:
        return
    build, (major, minor) = build_of("torch"), divmod(number.value // 10, 100)
    needed = int(build[2:-1]) if build.startswith("cu") and build[2:].isdigit() else 0
    if 0 < major < needed:
        driver = f"driver {OLDEST_DRIVERS[needed]} or newer" if needed in OLDEST_DRIVERS else "a newer driver"
        raise ConfigError(
            f"torch is built for CUDA {needed}, and NVIDIA's driver supports CUDA {major}.{minor}; expected {driver}, "
            f"or builds of torch and vLLM for CUDA {major}"
        )


def automatic_dtype(device: str) -> str:
    """Return what the data type `auto` stands for with a learner on `device`. For float16, see also
    `models.dtypes.runs_in_float16`."""
    if not device.startswith("cuda"):
        return "float32"
    _, _, number = device.partition(":")
    gpus = visible_gpus()[int(number) : int(number) + 1] if number else visible_gpus()
    oldest = min((gpu.capability for gpu in gpus), default=BFLOAT16)
    if oldest >= BFLOAT16:
        return "bfloat16"
    return "float16" if oldest >= FLOAT16 else "float32"
