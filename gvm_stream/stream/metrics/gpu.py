"""Metrics of a process's GPU. This module imports torch, so only processes that use torch import it."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from importlib.util import find_spec

import torch

from gvm_stream.stream.metrics.registry import Metrics


def watch_gpu(metrics: Metrics, device: str) -> None:
    """Show the memory of a CUDA device and, with nvidia-ml-py, its utilization. Do nothing for other devices."""
    if torch.device(device).type == "cuda":
        metrics.at_scrape(partial(_read, metrics, torch.device(device)))


def _read(metrics: Metrics, device: torch.device) -> None:
    free, total = torch.cuda.mem_get_info(device)
    metrics.set("gvm_gpu_memory_used_bytes", total - free, metrics.role)
    metrics.set("gvm_gpu_memory_bytes", total, metrics.role)
    if find_spec("pynvml"):
        with suppress(Exception):  # NVML cannot tell it of a part of a GPU (MIG)
            metrics.set("gvm_gpu_utilization", torch.cuda.utilization(device) / 100, metrics.role)
