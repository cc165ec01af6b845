"""What a run may be resumed with is known before anything is changed or started."""

from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from gvm_stream.broker.fingerprints.run import fingerprints_of
from gvm_stream.broker.main import SPOOL, main
from gvm_stream.broker.resume.allowed_changes import check_resume, nothing_left, recovery_advice
from gvm_stream.broker.resume.recovery import initial_state
from gvm_stream.broker.storage.journal import REVISION, Asked, Upgraded, encode_entry
from gvm_stream.broker.storage.spool import Changes
from gvm_stream.broker.storage.sqlite_spool import SqliteSpool
from gvm_stream.config.file import parse_config, written
from gvm_stream.config.overrides import apply_override
from gvm_stream.config.wording import PYTHON_CALL
from gvm_stream.errors import ConfigError, StreamError
from gvm_stream.runner.run import already_done
from gvm_stream.tasks.data.prompt_store import save_prompt_set
from tests.support.scripted_peers import prompt_set
from tests.support.spools import commit

SETTLED = 4


@pytest.fixture
def run(tmp_path):
    """The directory of a run of 10 batches that was stopped after 4, with checkpoints after 2 and 4."""
    (tmp_path / "allocator").mkdir()
    with closing(SqliteSpool(tmp_path / SPOOL)) as spool:
        settled = [(step, b"batch") for step in range(SETTLED)]
        commit(
            spool,
            Changes(journal=[b"entry"], rollouts={3: {1: b"payload"}}, committed=settled, oldest_checkpoint_step=2),
        )
    for step in (2, 4):
        (tmp_path / "checkpoints" / f"step-{step:06d}").mkdir(parents=True)
    (tmp_path / "config.json").write_bytes(written(changed()))
    return tmp_path


def changed(*overrides):
    raw = {"run": {"steps": 10, "dir": "runs/old"}, "model": {"path": "/gone/model"}, "data": {"train": "sums.jsonl"}}
    for override in ('run.recipe=""', "learner.lr=1e-6", *overrides):
        apply_override(raw, override)
    return parse_config(raw, "run.toml")


def content(folder: Path):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def refusal(config, run, error=ConfigError):
    before = content(run)
    with pytest.raises(error) as caught:
        check_resume(config, run)
    assert content(run) == before
    return str(caught.value)


def test_corrected_rows_are_refused_by_run_and_allocator_until_they_are_restored(run):
    (rows := run / "sums.jsonl").write_text("wrong")
    config = changed(f"--data.train={rows}", f"--run.dir={run}")
    (run / "config.json").write_bytes(written(config))
    fingerprints_of(config, run).save(run)
    rows.write_text("right")
    expected = r"the rows of data\.train = .*sums\.jsonl. have changed.*new run.*step-000004"
    with pytest.raises(ConfigError, match=expected):
        already_done(config, run)
    with pytest.raises(ConfigError, match=expected):
        main(config, resume=True, supervised=False)
    rows.write_text("wrong")
    assert already_done(config, run) == ""
    rows.unlink()  # as on another host, which needs only the run directory
    assert already_done(config, run) == ""


def test_what_changes_is_reported_key_by_key(run):
    assert check_resume(changed(), run) == []
    assert check_resume(changed("--learner.lr=0.5", "--allocation.policy=uniform", "--run.dir=elsewhere"), run) == [
        'allocation.policy = "uniform" instead of "neyman"',
        "learner.lr = 0.5 instead of 1e-6",
    ]


@pytest.mark.parametrize(
    "override",
    [
        "run.seed=3",
        "model.path=/other/model-2",
        "data.train=other.jsonl",
        "data.reasoning_gym.size=5",
        "verifier.kind=numeric",
        "verifier.math.first_box=true",
        "learner.optimizer=muon",
    ],
)
def test_what_a_run_keeps_from_its_beginning_is_refused_by_name(run, override):
    key, _, value = override.partition("=")
    said = refusal(changed(f"--{override}", "--learner.lr=0.5"), run)
    assert said.startswith(f"a run cannot be resumed with {key} = ")
    assert value in said
    assert "learner.lr" not in said
    assert said.endswith(f" --{key}=...")


def test_a_model_or_a_file_that_has_been_moved_is_the_same(run, tmp_path):
    assert check_resume(changed("--model.path=/new/model"), run) == []


@pytest.mark.parametrize("schedule", ["linear", "cosine"])
@pytest.mark.parametrize("key", ["steps=8", "max_seconds=60", "epochs=3", "max_generated_tokens=9000"])
def test_a_shorter_run_says_that_a_decaying_rate_falls_sooner(run, schedule, key):
    decay = f"--learner.schedule={schedule}", "--learner.lr=1e-4"
    (run / "config.json").write_bytes(written(changed(*decay)))
    assert check_resume(changed(*decay, f"--run.{key}"), run)[1:] == [
        f'the learning rate, since learner.schedule = "{schedule}" spans the whole run; '
        "in a shorter run it falls sooner"
    ]
    for others in ([], ["--run.target_accuracy=0.9"], [f"--run.{key}", "--learner.schedule=constant"]):
        assert "the learning rate" not in str(check_resume(changed(*decay, *others), run))


@pytest.mark.parametrize("key", ["steps=20", "max_seconds=120", "max_seconds=0"])
def test_a_longer_run_says_that_a_decaying_rate_rises_again(run, key):
    decay = "--learner.schedule=linear", "--learner.lr=1e-4", "--run.max_seconds=60"
    (run / "config.json").write_bytes(written(changed(*decay)))
    assert check_resume(changed(*decay, f"--run.{key}"), run)[1:] == [
        'the learning rate, since learner.schedule = "linear" spans the whole run; '
        "in a longer run it rises again, to at most learner.lr = 0.0001"
    ]


def test_a_killed_run_may_end_where_it_stands_and_no_earlier(run):
    assert {nothing_left(changed(f"--run.steps={steps}"), run) for steps in (3, 4, 5)} == {""}
    for steps in (4, 5):
        assert check_resume(changed(f"--run.steps={steps}"), run) == [f"run.steps = {steps} instead of 10"]
    said = refusal(changed("--run.steps=3"), run)
    assert said.startswith(f"run.steps = 3: the run in {run} has trained on 4 batches already; expected more, or 4 ")


def test_a_run_is_done_once_its_report_says_so(run):
    config = changed(f"--run.steps={SETTLED}")
    (run / "config.json").write_bytes(written(config))
    assert nothing_left(config, run) == ""  # killed during the last evaluation
    (run / "report.json").write_bytes(msgspec.json.encode({"outcome": "finished", "steps": SETTLED}))
    assert "already done" in nothing_left(config, run)


@pytest.mark.parametrize("left", ["payloads", "checkpoints"])
@pytest.mark.parametrize(
    "damage",
    [Path.unlink, lambda path: path.write_bytes(b""), lambda path: path.write_bytes(b"not a spool" * 999)],
    ids=["missing", "emptied", "overwritten"],
)
def test_a_run_whose_state_is_lost_is_not_begun_again_as_if_it_went_on(run, damage, left):
    damage(run / SPOOL)
    folder = run / "checkpoints"
    if left == "payloads":
        folder.rename(run / "elsewhere")
        expected = f"begin a new run with: gvm-stream run {run}/config.json"
    else:
        (run / "allocator" / "spool.sqlite-payloads").rename(run / "elsewhere")
        command = f"gvm-stream run {run}/config.json --model.path={folder}/step-000004 --run.steps=6"
        expected = f"begin a new run from the newest checkpoint with: {command}"
    lost = f"{run / SPOOL}, which has the state of the run, is missing, empty or damaged"
    assert refusal(changed(), run, StreamError) == f"{run} cannot be continued: {lost}; {expected}"


def test_after_a_failure_a_run_continues_unless_its_state_is_damaged(run):
    assert recovery_advice(changed(), run) == f"continue with: gvm-stream run --resume {run}"
    assert recovery_advice(changed(), run, PYTHON_CALL) == f"continue with: output_dir='{run}', resume=True"
    (payloads,) = (run / "allocator" / "spool.sqlite-payloads").iterdir()
    payloads.unlink()
    assert recovery_advice(changed(), run).startswith(
        "begin a new run from the newest checkpoint with: gvm-stream run "
    )


def test_a_resume_that_got_no_further_is_not_advised_again(run):
    assert recovery_advice(changed(), run, resumed_after=SETTLED - 1).startswith("continue with: ")
    advice = recovery_advice(changed(), run, resumed_after=SETTLED)
    assert "--resume" not in advice
    assert "remove that cause before you repeat it, or begin a new run from the newest checkpoint" in advice


@pytest.mark.parametrize(("issued", "advice"), [(1, "continue with: "), (2, "begin a new run with: ")])
def test_a_resume_is_advised_only_if_the_journal_replays(issued, advice, tmp_path):
    (tmp_path / "allocator").mkdir()
    (tmp_path / "config.json").write_bytes(written(changed()))
    save_prompt_set(prompt_set(), tmp_path / "prompts.msgpack")
    with (state := initial_state(changed(), prompt_set())).recording() as recorder:
        state.apply_asked("p", 1, 0)
    journal = [Upgraded(REVISION), Asked("p", 1, 0, issued, decisions=tuple(recorder.made))]
    with closing(SqliteSpool(tmp_path / SPOOL)) as spool:
        commit(spool, Changes(journal=[*map(encode_entry, journal)]))
    assert recovery_advice(changed(), tmp_path).startswith(advice)


def test_a_run_that_has_not_begun_may_begin(tmp_path):
    assert check_resume(changed(), tmp_path) == []
    assert nothing_left(changed(), tmp_path) == ""
    assert list(tmp_path.iterdir()) == []


def test_a_run_does_not_fall_back_behind_all_of_its_checkpoints(run):
    for step in (2, 4):
        (run / "checkpoints" / f"step-{step:06d}").rename(run / "checkpoints" / f"step-{step + 6:06d}")
    said = refusal(changed(), run, StreamError)
    assert "has lost all but 4 batches, and the oldest checkpoint was saved after 8; begin a new run" in said


@pytest.mark.parametrize("steps", [[1], [1, 5]])
def test_checkpoints_that_are_too_old_are_not_taken_for_a_damaged_spool(run, steps):
    for step in (2, 4):
        (run / "checkpoints" / f"step-{step:06d}").rmdir()
    assert check_resume(changed(), run) == []  # the learner may have a directory of its own
    with pytest.raises(StreamError, match=r"checkpoint of the steps 2 to 4, .* none of them is there; put one"):
        check_resume(changed(), run, with_learner=True)
    for step in steps:
        (run / "checkpoints" / f"step-{step:06d}").mkdir()
    said = refusal(changed(), run, StreamError)
    assert "steps 2 to 4, since only the newest can be resumed from, and the newest before them is of step 1;" in said
    assert "lost" not in said


def test_a_refusal_tells_a_run_without_a_spool_from_a_resume_without_one(run):
    without = changed("--stream.spool=false")
    assert refusal(without, run).endswith("can be continued only from a spool; expected true")
    (run / SPOOL).unlink()
    (run / "config.json").write_bytes(written(without))
    for config in (without, changed()):
        assert "with stream.spool = false nothing was written down; begin a new run" in refusal(config, run)


def test_a_state_that_another_allocator_has_open_is_left_to_it(run):
    with closing(SqliteSpool(run / SPOOL)), pytest.raises(StreamError, match="another process has it open"):
        check_resume(changed(), run)
