"""A process that cannot work ends the run with its cause, and is not restarted repeatedly."""

from importlib.metadata import version

import pytest

from tests.support.breaking import broken
from tests.support.stream_processes import CONFIG, steady
from tests.support.user_process import python

pytestmark = pytest.mark.stream
TWICE = "has failed twice at start-up with the same error"


@pytest.mark.parametrize(
    ("process", "how", "restarts", "cause"),
    [
        ("producer", "attribute", 1, "'LlamaForCausalLM' object has no attribute 'removed_in_this_release'"),
        ("producer", "instruction", 1, f"producer-0 {TWICE}: killed by signal 4 (Illegal instruction)"),
        ("allocator", "instruction", 1, f"allocator {TWICE}: killed by signal 4"),
        ("learner", "instruction", 1, f"learner {TWICE}: killed by signal 4"),
        ("learner", "backward", 0, "learner has failed at start-up: AttributeError: module 'torch' has no"),
    ],
)
def test_a_run_ends_with_cause_releases_and_log_and_no_advice_to_resume(process, how, restarts, cause, tmp_path):
    given = steady(tmp_path, eval__prompts="4")
    printed = python(tmp_path, "-m", "gvm_stream", "run", CONFIG, *given, status=1, fork=True, **broken(process, how))
    error = printed.splitlines()[-1]
    assert cause in error
    assert f"torch {version('torch')}, transformers {version('transformers')}" in error
    (log,) = (tmp_path / "run" / "logs").glob(f"{process}*")
    assert error.endswith(f"its log is {log}")
    assert (printed.count("is restarted"), "resume" in printed) == (restarts, False)
    assert not [*log.parent.glob(".*")]


@pytest.mark.parametrize("command", [["producer", "--restarts=10"], ["learner", "--learner.ranks=2"]], ids=" ".join)
def test_a_launcher_gives_up_as_well(command, tmp_path):
    variables = broken(command[0], "instruction")
    printed = python(tmp_path, "-m", "gvm_stream", *command, CONFIG, *steady(tmp_path), status=1, **variables)
    assert printed.count("restarted") == 1
    assert f"{TWICE}: killed by signal 4" in printed.splitlines()[-1]
