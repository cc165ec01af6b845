"""A run whose folder of weights in shared memory is deleted, or cannot be written to, loses no training."""

import json
import shutil
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from gvm_stream.common.files import checkpoint_folders
from gvm_stream.stream.weights.checksums import published_path
from tests.support.effort import few
from tests.support.gate import Gate
from tests.support.stream_processes import CONFIG, TIMEOUT_S, assert_account_sums, free_address, report, started, steady

pytestmark = [pytest.mark.stream, pytest.mark.timeout(2 * TIMEOUT_S)]
STEPS = 6
SETTINGS = {
    "plain": {},
    "two ranks": {"learner__ranks": "2", "model__dtype": "bfloat16"},
    "adapter": {"learner__lora_rank": "4", "producer__weights": "adapter"},
}


def block(folder: Path) -> None:
    """Have every later write fail, as it does without room."""
    for version in range(1, 3 * STEPS):
        published_path(folder, version).with_suffix(".partial").mkdir(parents=True, exist_ok=True)


def troubled_run(folder: Path, trouble, weights: Path, **settings: str) -> tuple[int, str]:
    keys = {"run__steps": str(STEPS), "run__restarts": "0", "eval__every_steps": "2", "allocation__max_lag": "0"}
    given, output = steady(folder, **keys, **settings), folder / "out.txt"
    with Gate(folder) as gate, started(["run", str(CONFIG), "--plain", *given], output) as supervisor:
        gate.hold(2)  # its evaluation has begun
        trouble(next(weights.glob("weights*")))
        gate.open()
        return supervisor.wait(TIMEOUT_S), output.read_text()


@pytest.mark.parametrize(
    "case",
    few(
        [(trouble, name) for trouble in (shutil.rmtree, block) for name in SETTINGS],
        usual=[(shutil.rmtree, "plain"), (block, "two ranks")],
    ),
    ids=lambda case: f"{case[0].__name__}, {case[1]}",
)
def test_the_run_goes_on_in_its_own_directory(case, tmp_path):
    with TemporaryDirectory(dir="/dev/shm") as memory:
        keys = SETTINGS[case[1]] | {"learner__weights_dir": memory, "stream__weights_address": free_address()}
        status, said = troubled_run(tmp_path, case[0], Path(memory), **keys)
        assert (status, list(Path(memory).iterdir())) == (0, []), said
    content = report(tmp_path)
    assert (content["outcome"], content["steps"], content["faults"]["learners_lost"]) == ("finished", STEPS, 0)
    assert "now published in the run directory" in content["history"]["steps"][-1]["stats"]["warning"]
    assert_account_sums(content)
    scores = {row["step"]: row["accuracy"] for row in content["history"]["evaluations"]}
    best = json.loads((tmp_path / "run/checkpoints/best/state.json").read_text())["step"]
    if "the best weights, of step 2, are lost" in (tmp_path / "run/logs/learner.log").read_text():
        assert case[0] is shutil.rmtree  # and the learner had already trained on
        assert scores.pop(2) >= scores[4]
    assert scores[best] == max(score for step, score in scores.items() if step)


def test_a_run_that_cannot_publish_anywhere_saves_what_it_has_learned(tmp_path):
    status, said = troubled_run(tmp_path, block, tmp_path / "run")
    assert (status, report(tmp_path)["outcome"]) == (1, "failed"), said
    assert "cannot be written" in report(tmp_path)["reason"]
    assert checkpoint_folders(tmp_path / "run" / "checkpoints")[-1][0] == report(tmp_path)["steps"] == 3
