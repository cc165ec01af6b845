"""An environment reaches the machine through its runtime only if the user has named one."""

import pytest

from gvm_stream.errors import DataError
from gvm_stream.tasks.environments.start import read_tasks
from tests.support import forks
from tests.support.episodes import configured, ended, environments, request

pytestmark = [pytest.mark.stream, pytest.mark.timeout(400)]
ADVICE = r"set environment\.options\.agent\.runtime\.type"


@pytest.fixture
def thesis(tmp_path):
    (path := tmp_path / "thesis.txt").write_text("the only copy")
    return path


@pytest.mark.parametrize(
    ("setting", "cause"),
    [
        ("--environment.id=program_tasks", "program_tasks starts a program in line 7"),
        ("--environment.options.agent.harness.id=bash", "the harness 'bash' is a program"),
    ],
)
def test_an_environment_that_starts_programs_is_refused_before_the_run(setting, cause):
    with forks.quick_start(), pytest.raises(DataError, match=f"{cause}.*{ADVICE}"):
        read_tasks(configured(setting))


async def test_programs_run_in_the_runtime_that_the_user_names(tmp_path):
    named = "--environment.options.agent.runtime.type=subprocess"
    config = configured("--environment.id=program_tasks", f"--environment.args.path={tmp_path / 'made'}", named)
    async with environments(config) as episodes:
        episodes.submit([request(0, "one turn")])
        done = (await ended(episodes, 1))[0]
    assert done.verdict.reward == 1
    assert (tmp_path / "made").exists()


async def test_the_files_of_a_rollout_are_not_those_of_the_machine(thesis):
    async with environments(configured("--environment.id=hidden_programs", f"--environment.args.path={thesis}")) as run:
        run.submit([request(0, "one turn")])
        done = (await ended(run, 1))[0]
    assert done.verdict.parts == {"before": 0, "after": len("written")}
    assert thesis.read_text() == "the only copy"


@pytest.mark.parametrize("method", ["run", "exec"])
async def test_a_program_that_the_source_hides_ends_the_run_although_its_error_is_caught(thesis, method):
    async def play():
        given = [f"--environment.args.path={thesis}", f"--environment.args.method={method}"]
        async with environments(configured("--environment.id=hidden_programs", *given)) as episodes:
            episodes.submit([request(0, "one turn")])
            await ended(episodes, 1)

    refusal = pytest.RaisesExc(DataError, match=f"asks for the program 'rm'.*{ADVICE}")
    with pytest.RaisesGroup(refusal, flatten_subgroups=True, allow_unwrapped=True):
        await play()
    assert thesis.read_text() == "the only copy"
