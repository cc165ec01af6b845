"""`python -m tests.support.forking_vllm` is vLLM's server. Its engine is a fork, while on CPUs vLLM itself starts
another process that imports everything again. With `--async-scheduling` it schedules as on a GPU."""

from __future__ import annotations

import multiprocessing
import runpy
import sys
from contextlib import nullcontext

from vllm.utils import system_utils
from vllm.v1.engine import utils
from vllm.v1.executor import multiproc_executor

from tests.support.asynchronous_vllm import scheduling_as_on_a_gpu


def serve() -> None:
    for module in (system_utils, utils, multiproc_executor):
        module.get_mp_context = lambda: multiprocessing.get_context("fork")
    with scheduling_as_on_a_gpu() if "--async-scheduling" in sys.argv else nullcontext():
        runpy.run_module("vllm.entrypoints.openai.api_server", run_name="__main__")


if __name__ == "__main__":
    serve()
