"""Property tests have no deadline, because a test that takes long on a busy machine has not failed, and try the same
examples in every run."""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Iterator
from importlib import import_module

import pytest
from hypothesis import settings

from gvm_stream.program import RARELY
from gvm_stream.unmatched import hide_unmatched

# Tests run side by side, on tiny models: more threads would only spin while they wait for each other.
os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("VLLM_API_KEY", "a secret")  # servers take their key from here, and so do producers
os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"  # TRL reports every trainer
gc.set_threshold(RARELY)
hide_unmatched()
pytest.register_assert_rewrite("tests.support")
import_module("tests.support.forks")  # now, while the environment is as above
settings.register_profile("repeatable", deadline=None, derandomize=True)
settings.load_profile("repeatable")

HEAVY = (
    *("end_to_end/", "environments/", "integrations/", "learner/test_distributed", "producers/test_episodes"),
    *("commands/test_cli", "commands/test_doctor", "display/test_report_page", "commands/test_verify"),
    *("data/test_tasks", "data/test_prompt_estimates", "metrics/test_trackers", "models/test_adapters"),
    *("verify/test_code.", "verify/test_constants", "verify/test_pool", "verify/test_reward_functions"),
    *("allocator/policies/test_cochran", "allocator/policies/test_elimination", "allocator/test_properties"),
    *(
        "broker/test_simulation",
        "runner/test_launch",
        "runner/gpus/",
        "learner/test_on_a_gpu",
        "commands/test_trial",
        "models/test_small",
        "test_system",
        "weights/test_host_cache",
        "models/test_kernels",
        "verify/test_blocking",
        "wire/test_fuzz",
        "learner/test_variance",
        "commands/test_top",
        "commands/test_status",
    ),
)
"""Beginnings of the files that `make test-fast` leaves out."""


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """vLLM warns of things in itself and below."""
    for item in items:
        if item.nodeid.removeprefix("tests/").startswith(HEAVY):
            item.add_marker(pytest.mark.heavy)
        if item.get_closest_marker("vllm"):
            item.add_marker(pytest.mark.filterwarnings("ignore"))


def pytest_collection_finish() -> None:
    """A search for garbage among all that is imported takes a second, and pytest and Hypothesis ask for many."""
    gc.freeze()


@pytest.fixture(scope="session", autouse=True)
def servers_end_with_the_tests() -> Iterator[None]:
    yield
    if module := sys.modules.get("tests.support.vllm_server_process"):
        module.close_shared()
