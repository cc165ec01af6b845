"""The imports of the fork server, and the check that they have left nothing that a fork would break."""

from __future__ import annotations

import ctypes
import gc
import os
import sys
import threading
from collections.abc import Iterable
from importlib import import_module

from gvm_stream.unmatched import hide_unmatched

ASK_NVML = "PYTORCH_NVML_BASED_CUDA_CHECK"
"""With this variable, torch answers whether there is a GPU without initialising CUDA."""
CUDA_ERROR_NOT_INITIALIZED = 3


def preload(modules: Iterable[str]) -> None:
    given = ASK_NVML in os.environ
    os.environ.setdefault(ASK_NVML, "1")
    gc.disable()
    hide_unmatched()
    for module in modules:
        import_module(module)
    gc.freeze()  # a search for garbage would write to every shared page
    gc.enable()
    if not given:
        del os.environ[ASK_NVML]


def can_fork() -> bool:
    """Return False if an import has started a thread or initialised CUDA, and with ROCm, of which that is not known."""
    torch = sys.modules.get("torch")
    if threading.active_count() > 1 or (torch and (torch.version.hip or torch.cuda.is_initialized())):
        return False
    try:
        driver = ctypes.CDLL("libcuda.so.1", os.RTLD_NOLOAD)
    except OSError:
        return True
    return bool(driver.cuDeviceGetCount(ctypes.byref(ctypes.c_int())) == CUDA_ERROR_NOT_INITIALIZED)
