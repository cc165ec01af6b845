"""Which failures mean that a process will never work."""

import errno
import signal

import pytest
import zmq

from gvm_stream.common.processes import start_failures as module
from gvm_stream.common.processes.event_loop import run_process
from gvm_stream.common.processes.start_failures import failure_of, report_failure, report_working, watch_attempts
from gvm_stream.errors import ModelError, StreamError


@pytest.fixture
def attempts(tmp_path, monkeypatch):
    """Those of this process."""
    report_working.cache_clear()
    with watch_attempts(tmp_path) as found:
        monkeypatch.setenv(module.VARIABLE, found.environment[module.VARIABLE])
        yield found
    assert not [*tmp_path.iterdir()]


def fail(attempts, error):
    report_failure(error)
    return attempts.failed(1)


def test_two_errors_that_differ_in_numbers_and_paths_only_are_the_same(attempts):
    fail(attempts, RuntimeError("object at 0x7f3a, process 17, in /tmp/abc"))
    assert not attempts.hopeless
    fail(attempts, RuntimeError("object at 0x7fb1, process 2210, in /tmp/xyz"))
    assert attempts.hopeless


def test_an_error_is_the_same_whether_or_not_another_reports_it(attempts):
    async def with_a_dead_engine():
        reported = ModelError("the engine died: no attribute")
        reported.__cause__ = AttributeError("no attribute")
        raise ExceptionGroup("of a nursery", [reported])

    fail(attempts, ExceptionGroup("of a nursery", [AttributeError("no attribute")]))
    with pytest.raises(ModelError) as raised:
        run_process(with_a_dead_engine)
    assert fail(attempts, raised.value).cause == "the engine died: no attribute"
    assert attempts.hopeless


def test_different_failures_are_tried_again_until_one_comes_back(attempts):
    fail(attempts, RuntimeError("one"))
    assert "killed by signal 9" in attempts.failed(-signal.SIGKILL).cause
    attempts.failed(-signal.SIGSEGV)
    fail(attempts, RuntimeError("another"))
    assert not attempts.hopeless
    fail(attempts, RuntimeError("one"))
    assert attempts.hopeless


def test_a_process_that_has_worked_is_never_hopeless(attempts):
    fail(attempts, RuntimeError("one"))
    report_working()
    for _ in range(3):
        fail(attempts, RuntimeError("one"))
    assert (attempts.worked, attempts.hopeless) == (True, False)


@pytest.mark.parametrize("order", [1, -1])
def test_of_several_ranks_the_one_with_the_cause_is_reported(attempts, order):
    for error in [ModelError("the cause"), StreamError("the learner ends because of rank 1")][::order]:
        report_failure(error)
    assert attempts.failed(1).cause == "the cause"


def test_the_packages_of_an_error_are_those_of_its_frames_and_of_the_object_that_lacks_an_attribute():
    try:
        zmq.ZMQError(errno.EAGAIN).gone  # noqa: B018
    except AttributeError as error:
        failure = failure_of(ExceptionGroup("nursery", [ExceptionGroup("nursery", [error])]))
    assert failure.cause == "AttributeError: 'ZMQError' object has no attribute 'gone'"
    assert f"pyzmq {zmq.__version__}" in failure.releases


def test_the_import_that_has_really_failed_is_named():
    error = ModuleNotFoundError("Could not import module 'PreTrainedModel'")
    error.__cause__ = ModuleNotFoundError("No module named 'safetensors._rust'", name="safetensors._rust")
    failure = failure_of(error)
    assert failure.cause.endswith("(ModuleNotFoundError: No module named 'safetensors._rust')")
    assert "safetensors " in failure.releases
