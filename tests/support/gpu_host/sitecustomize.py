"""With `described_cards.environment`, every process finds the described GPUs, and those that compute emulate one."""

import sys

from gvm_stream import config
from gvm_stream.common import gpu_info
from gvm_stream.dependencies.unmatched import hide_unmatched

hide_unmatched()
config.available_device = lambda: "cuda"
arguments = sys.orig_argv
if not any(
    word == "allocator" or word.startswith(("gvm_stream.verify", "gvm_stream.stream.weights")) for word in arguments
):
    import torch

    gpus = gpu_info.visible_gpus()
    torch.cuda.device_count = lambda: len(gpus)
    if {"learner", "producer"} & set(arguments):
        import gvm_stream.models.loading  # noqa: F401 (imports are slow on the device)
        from tests.support.emulated_cuda import emulated_cuda

        emulation = emulated_cuda(capability=divmod(round(10 * gpus[0].capability), 10), capacity=gpus[0].memory)
        emulation.__enter__()
