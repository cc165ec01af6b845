"""With this folder first on PYTHONPATH, a whole run sends its weights through `nccl_double`, on a machine without
GPUs."""

import sys

from gvm_stream.config.rules import engine
from gvm_stream.dependencies.unmatched import hide_unmatched

hide_unmatched()
engine._has_nccl = lambda device: True
if {"producer", "gvm_stream.stream.weights.nccl_sender"} & set(sys.orig_argv):
    from gvm_stream.producers.engines.vllm import environment

    environment.prepare()
    from tests.support.nccl_double import PATCHES

    for target, name, value in PATCHES:
        setattr(target, name, value)
