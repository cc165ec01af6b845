"""Property tests have no deadline, because a test that takes long on a busy machine has not failed, and try the same
examples in every run."""

from __future__ import annotations

import atexit
import gc
import json
import os
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from importlib import import_module
from random import Random
from tempfile import TemporaryDirectory

import pytest
from hypothesis import HealthCheck, settings

from gvm_stream.common import user_code
from gvm_stream.common.processes.program import RARELY
from gvm_stream.dependencies.unmatched import hide_unmatched

# Tests run side by side, on tiny models: more threads would only spin while they wait for each other.
os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("VLLM_API_KEY", "a secret")  # servers take their key from here, and so do producers
os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"  # TRL reports every trainer
gc.set_threshold(RARELY)
hide_unmatched()
pytest.register_assert_rewrite("tests.support")
_ends = ExitStack()
if "PYTEST_XDIST_WORKER" not in os.environ:
    _ends.enter_context(import_module("tests.support.reaper").reaping())
    atexit.register(_ends.close)  # first, so that it runs last
    os.environ["XDG_STATE_HOME"] = _ends.enter_context(TemporaryDirectory(prefix="gvm-state-"))  # for the own keys
import_module("tests.support.forks")  # now, while the environment is as above
cpu_times = import_module("tests.support.cpu_times")
settings.register_profile(
    "repeatable",
    deadline=None,
    derandomize=True,
    max_examples=import_module("tests.support.effort").effort(30, 100),
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("repeatable")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--shuffle", metavar="SEED", help="run the files, and the tests in each, in random order")
    parser.addoption("--cpu-times", action="store_true", help="record them for `make test-times`")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--cpu-times"):
        config.pluginmanager.register(cpu_times.Recorder())


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """The longest files come first, so that no worker is left with one at the end."""
    heavy, seconds = json.loads(cpu_times.SAVED.read_text()), Counter()
    for name, taken in heavy.items():
        seconds[cpu_times.file_of(name)] += taken
    for item in items:
        if cpu_times.function_of(item.nodeid) in heavy:
            item.add_marker(pytest.mark.heavy)
        if item.get_closest_marker("vllm"):  # it warns of things in itself and below
            item.add_marker(pytest.mark.filterwarnings("ignore"))
    for item in import_module("tests.support.tiers").rest(items, heavy):
        item.add_marker(pytest.mark.rest)
    if seed := config.getoption("--shuffle"):
        Random(seed).shuffle(items)
        items.sort(key=lambda item: Random(seed + cpu_times.file_of(item.nodeid)).random())
    else:
        items.sort(key=lambda item: -seconds[cpu_times.file_of(item.nodeid)])


def pytest_collection_finish() -> None:
    """A search for garbage among all that is imported takes a second, and pytest and Hypothesis ask for many."""
    gc.freeze()


@pytest.fixture(scope="session", autouse=True)
def servers_end_with_the_tests() -> Iterator[None]:
    yield
    if module := sys.modules.get("tests.support.vllm_server_process"):
        module.close_shared()


@pytest.fixture(scope="module", autouse=True)
def ray_asks_no_cloud(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Without this file in the home folder, Ray asks the metadata servers of three clouds where it is."""
    with pytest.MonkeyPatch.context() as patch:
        if hasattr(request.module, "ray"):
            (home := tmp_path_factory.mktemp("home")).joinpath("ray_bootstrap_config.yaml").write_text("{}")
            patch.setenv("HOME", str(home))
        yield


@pytest.fixture
def quick_start() -> Iterator[None]:
    """What the product starts in the test is a fork of the shared server."""
    with import_module("tests.support.forks").quick_start():
        yield


def pytest_runtest_setup(item: pytest.Item) -> None:
    for name in [name for name in user_code._imported if name.startswith("tests.")]:
        del user_code._imported[name]  # or a test that changes a user's file would have other tests' modules read again
    if item.get_closest_marker("vllm"):
        import_module("gvm_stream.producers.engines.vllm.environment").prepare()
        import_module("tests.support.vllm_shortcuts")
