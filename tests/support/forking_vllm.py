"""`python -m tests.support.forking_vllm` is vLLM's server. Its engine is a fork, while on CPUs vLLM itself starts
another process that imports everything again."""

from __future__ import annotations

import multiprocessing
import runpy

from vllm.utils import system_utils
from vllm.v1.engine import utils
from vllm.v1.executor import multiproc_executor


def serve() -> None:
    for module in (system_utils, utils, multiproc_executor):
        module.get_mp_context = lambda: multiprocessing.get_context("fork")
    runpy.run_module("vllm.entrypoints.openai.api_server", run_name="__main__")


if __name__ == "__main__":
    serve()
