"""The NVIDIA GPUs of this machine, as nvidia-smi lists them. Asking CUDA would take seconds, and memory on each."""

from __future__ import annotations

import os
import subprocess
from typing import NamedTuple

BFLOAT16 = 8.0
"""Compute capability from which a GPU has bfloat16, flash attention and TF32."""
OLDEST_FOR_VLLM = 7.5
"""Lowest compute capability of CUDA 13, for which the wheels of vLLM are built."""


class Gpu(NamedTuple):
    number: str
    """GPU index as in CUDA_VISIBLE_DEVICES, in the order of the machine's slots."""
    name: str
    memory: int
    """GPU memory in bytes."""
    capability: float = 9.0
    """Compute capability, such as 7.5 for a T4."""


def visible_gpus() -> list[Gpu]:
    """Return the GPUs that processes started here would see, or an empty list without NVIDIA's driver."""
    query = ("nvidia-smi", "--query-gpu=index,uuid,name,memory.total,compute_cap", "--format=csv,noheader,nounits")
    try:
        answer = subprocess.run(query, capture_output=True, text=True, check=True, timeout=60).stdout
    except (OSError, subprocess.SubprocessError):
        return []
    found = {}
    for line in answer.splitlines():
        match [part.strip() for part in line.split(",")]:
            case [index, uuid, name, mebibytes, *rest] if mebibytes.isdigit():  # with MIG, a GPU has no memory itself
                capability = [float(one) for one in rest[:1] if one.replace(".", "", 1).isdigit()]
                found[index] = found[uuid] = Gpu(index, name, int(mebibytes) << 20, *capability)
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    wanted = list(found) if visible is None else [part.strip() for part in visible.split(",")]
    return list(dict.fromkeys(found[name] for name in wanted if name in found))


def automatic_dtype(device: str) -> str:
    """Return what the data type `auto` stands for with a learner on `device`."""
    if not device.startswith("cuda"):
        return "float32"
    _, _, number = device.partition(":")
    gpus = visible_gpus()[int(number) : int(number) + 1] if number else visible_gpus()
    return "bfloat16" if all(gpu.capability >= BFLOAT16 for gpu in gpus) else "float32"
