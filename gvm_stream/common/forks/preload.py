"""The imports of the fork server, and the check that they have left nothing that a fork would break."""

from __future__ import annotations

import ctypes
import gc
import os
import sys
import threading
import weakref
from collections.abc import Iterable
from importlib import import_module

from gvm_stream.common.forks.request import CannotFork
from gvm_stream.dependencies.unmatched import hide_unmatched

ASK_NVML = "PYTORCH_NVML_BASED_CUDA_CHECK"
"""Variable that makes torch detect GPUs without initialising CUDA."""
CUDA_ERROR_NOT_INITIALIZED = 3


def preload(modules: Iterable[str]) -> None:
    given = ASK_NVML in os.environ
    os.environ.setdefault(ASK_NVML, "1")
    gc.disable()
    hide_unmatched()
    for module in modules:
        try:
            import_module(module)
        except Exception as error:  # a library may raise anything
            raise CannotFork(f"the fork server could not import {module}: {error!r}") from error
    _keep_operators_at_exit()
    gc.freeze()  # a search for garbage would write to every shared page
    gc.enable()
    if not given:
        del os.environ[ASK_NVML]


def _keep_operators_at_exit() -> None:
    """Spare every fork the tenth of a second in which torch unregisters its operators."""
    for one in gc.get_objects():
        if (
            type(one) is weakref.finalize
            and (call := one.peek())
            and getattr(call[1], "__module__", "") == "torch.library"
        ):
            one.atexit = False


def require_forkable() -> None:
    """Raise CannotFork if an import has left something that a fork would break."""
    torch = sys.modules.get("torch")
    if threading.active_count() > 1:
        raise CannotFork(f"an import of the fork server has started the thread {threading.enumerate()[-1].name}")
    if torch and torch.version.hip:
        raise CannotFork("forks are not known to be safe with ROCm")
    if (torch and torch.cuda.is_initialized()) or _driver_initialized():
        raise CannotFork("an import of the fork server has initialised CUDA")


def _driver_initialized() -> bool:
    try:
        driver = ctypes.CDLL("libcuda.so.1", os.RTLD_NOLOAD)
    except OSError:
        return False
    return bool(driver.cuDeviceGetCount(ctypes.byref(ctypes.c_int())) != CUDA_ERROR_NOT_INITIALIZED)
