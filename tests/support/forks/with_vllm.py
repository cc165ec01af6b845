"""The first import of the fork server with vLLM."""

import os
from importlib import import_module

from gvm_stream.common.forks.request import VARIABLE
from gvm_stream.dependencies.unmatched import allow_torchvision
from gvm_stream.producers.engines.vllm import environment

environment.prepare()
allow_torchvision()
import_module("gvm_stream.producers.engines.vllm.engine")
import_module("vllm.v1.worker.cpu_worker")
import_module("vllm.model_executor.models.llama")
import_module("tests.support.vllm_shortcuts")
# The variables of vLLM are set here, so its producers can be forks.
for starter in ("gvm_stream.runner.supervisor", "gvm_stream.commands.doctor.trial"):
    import_module(starter).off = lambda _: os.environ[VARIABLE]
