"""The commands from which the planner has its facts about vLLM."""

import json
import os
import subprocess
import sys

import pytest

from gvm_stream.runner.gpus.assignment import MAX_HEAD_BYTES
from gvm_stream.stream.sizing.memory_needs import DTYPE_BYTES
from tests.support import ROOT, forks

pytestmark = pytest.mark.vllm


def test_attention_fits_a_t4_for_exactly_the_heads_that_the_planner_allows(tmp_path):
    """This needs a new Python, in which vLLM has not imported its kernels without Triton."""
    command = [sys.executable, "-m", "benchmarks.gpu.attention_memory", "--json", "--head-sizes", "128", "256"]
    variables = os.environ | {"TRITON_CACHE_DIR": str(tmp_path)}
    printed = subprocess.run(command, cwd=ROOT, env=variables, stdout=subprocess.PIPE, text=True, check=True).stdout
    result = json.loads(printed.splitlines()[-1])
    assert len(result["kernels"]) == 4
    for kernel in result["kernels"]:
        allowed = kernel["head_size"] * DTYPE_BYTES[kernel["dtype"]] <= MAX_HEAD_BYTES
        assert (kernel["shared_bytes"] <= result["available"]) == allowed, kernel


def test_the_host_time_is_measured_for_steps_in_which_all_requests_get_a_token():
    arguments = "--json --batches 4 8 --steps 20 --rounds 1 --top-k 5"
    printed = forks.output("-m", "benchmarks.speed.host_time", *arguments.split(), vllm=True)
    result = json.loads(printed.splitlines()[-1])
    assert [step["tokens"] for step in result["steps"]] == pytest.approx([4, 8], rel=0.1)
    assert all(step["vllm_us"] > 0 and step["ours_us"] > 0 for step in result["steps"])
