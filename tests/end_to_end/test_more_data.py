"""A run goes on with more rows."""

import json

import pytest

import gvm_stream
from gvm_stream.commands.prompt_rows import read_prompt_rows
from gvm_stream.errors import GvmStreamError
from gvm_stream.tasks.data.prompt_store import load_prompt_set
from tests.support import ROOT, forks
from tests.support.checksum_reward import checksum
from tests.support.gate import Gate
from tests.support.stream_processes import CONFIG, TIMEOUT_S, assert_account_sums, kill_all, report, started, steady

pytestmark = [pytest.mark.stream, pytest.mark.timeout(5 * TIMEOUT_S)]

EXAMPLE = ROOT / "examples" / "arithmetic"
LINES = (EXAMPLE / "train.jsonl").read_text().splitlines(keepends=True)


def visits(run):
    return {row.prompt: row.visits for row in read_prompt_rows(run)}


def files(run):
    return {path: path.read_bytes() for path in run.rglob("*") if path.is_file()}


@pytest.mark.essential
def test_the_commands_add_rows_to_a_finished_and_to_a_killed_run(tmp_path):
    def gvm(*arguments, status=0):
        with started([*map(str, arguments)], output := tmp_path / "out.txt") as process:
            assert process.wait(TIMEOUT_S) == status
        return output.read_text()

    run, rows, further = tmp_path / "run", tmp_path / "rows.jsonl", tmp_path / "further.jsonl"
    rows.write_text("".join(LINES[:24]))
    keys = {"data__train": str(rows), "data__heldout": "", "data__heldout_share": "0.3", "eval__prompts": "64"}
    gvm("run", CONFIG, *steady(tmp_path, run__steps="2", **keys))
    first, known, stored = report(tmp_path), visits(run), load_prompt_set(run / "prompts.msgpack")

    before = files(run)
    rows.write_text("".join(LINES[1:60]))
    assert "1 of the run's 24 prompts are gone" in gvm("run", "--resume", run, "--run.steps=9", status=2)
    rows.write_text("".join(LINES[24:40] + LINES[:24] + LINES[40:60]))
    assert "36 more training prompts; expected a larger budget" in gvm("run", "--resume", run, status=2)
    assert files(run) == before

    with Gate(tmp_path) as gate, started(["run", str(run), "--run.steps=1000"], tmp_path / "killed.txt") as supervisor:
        gate.hold(6)
        kill_all(supervisor.pid)
    assert f"changed: the data, with {len(known) + 36} training" in (tmp_path / "killed.txt").read_text()
    steps = sum(visits(run).values()) // 4 + 3
    further.write_text("".join(LINES[60:70]))
    sets = ["--data.train=", f"--data.train_sets.old.path={rows}", f"--data.train_sets.new.path={further}"]
    said = gvm("run", "--resume", run, f"--run.steps={steps}", *sets)
    assert "the reward" not in said.partition("\n\n")[0]

    last, now = report(tmp_path), visits(run)
    assert (last["outcome"], len(now)) == ("finished", len(known) + 46)
    assert all(now[prompt] >= count for prompt, count in known.items())
    assert any(count for prompt, count in now.items() if prompt not in known)
    assert sum(now.values()) == 4 * steps
    assert last["heldout_before"] == first["heldout_before"] is not None
    assert load_prompt_set(run / "prompts.msgpack").heldout == stored.heldout
    assert_account_sums(last)
    assert json.loads(gvm("eval", run, "--json").splitlines()[-1])["prompts"] == len(stored.heldout)
    assert gvm("run", "--resume", run).startswith("already done")


@forks.quick_start()
def test_train_takes_more_and_longer_rows_with_the_same_number_of_epochs(tmp_path):
    def train(rows):
        config = {"metrics.port": 0, "verifier.overlong.mode": "score", "data.heldout_share": 0.3}
        keys = {"epochs": 1, "max_tokens": 8, "prompts_per_step": 8, "lr": 1e-5, "resume": True, "config": config}
        return gvm_stream.train(EXAMPLE / "model", rows, checksum, output_dir=tmp_path / "run", **keys)

    rows = [json.loads(line) for line in LINES[:40]]
    first, known = train(rows[:20]), visits(tmp_path / "run")
    before = files(tmp_path)
    with pytest.raises(GvmStreamError, match=r"other rows in data .* 1 of the run's 20 prompts"):
        train(rows[1:])
    assert files(tmp_path) == before
    rows.append(rows[0] | {"prompt": rows[0]["prompt"] * 5})
    second = train(rows)
    assert (second.run_dir, second.accuracy_before) == (first.run_dir, first.accuracy_before)
    assert len(visits(second.run_dir)) == len(known) + 21
    assert train(rows).report["steps"] == second.report["steps"] > first.report["steps"]
