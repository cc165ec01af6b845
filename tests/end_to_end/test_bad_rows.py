"""A run with rows that crash the reward, a wrong gold answer, and responses that make the reward raise."""

import json

import pytest

import gvm_stream
from gvm_stream.broker.history.suspects import CAUSES
from gvm_stream.commands.cli import main
from tests.support import ROOT, forks

EXAMPLE = ROOT / "examples" / "arithmetic"
REWARD = """
def reward(response, answer):
    gold, given = int(answer), int(response.split("####")[-1])
    return float(given == gold) if given % 10 != 9 or given == gold else 1 / 0
"""


@pytest.mark.stream
@forks.quick_start()
def test_bad_rows_are_set_aside_and_listed_and_a_fast_reward_is_evaluated_on_all_prompts(tmp_path, capsys):
    rows = [json.loads(line) for line in (EXAMPLE / "train.jsonl").read_text().splitlines()]
    train = [row for row in rows if row["level"] == 1][:60]
    train += [{"prompt": "1+1+1=", "answer": "n/a", "level": 1}, {"prompt": "1+1+2=", "answer": "40", "level": 1}]
    heldout = [row for row in rows if row["level"] == 2][:140]
    exec(REWARD, script := {"__name__": "__main__"})
    keys = {"metrics.port": 0, "eval.prompts": 256, "eval.fit_to_time": True, "eval.samples": 1}
    result = gvm_stream.train(
        str(EXAMPLE / "model"),
        train,
        script["reward"],
        eval_data=heldout,
        steps=10,
        max_seconds=3000,
        lr=1e-7,
        max_tokens=40,
        output_dir=tmp_path / "run",
        config=keys,
    )
    report, said = result.report, "".join(capsys.readouterr())
    assert (report["heldout_fitted"], report["heldout_samples"]) == (0, [[140, 140]] * 2)
    assert (report["set_aside"], report["quarantined_prompts"]) == (1, ["train-61"])
    assert any("ZeroDivisionError" in error for error in report["reward_errors"])
    assert all(words in said for words in ("1 row that could never be scored", "counted as failures"))
    assert "no response can be scored" in (result.run_dir / "report.html").read_text()
    assert "leave-one-out" not in (result.run_dir / "logs" / "allocator.log").read_text()

    assert main(["prompts", str(result.run_dir), "--json"]) == 0
    listed = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert (listed[0]["id"], listed[0]["check"]) == ("train-61", "set_aside")
    places = [[*CAUSES, None].index(row["check"]) + (not row["check"] and not row["successes"]) for row in listed]
    assert places == sorted(places)  # and those that were not sampled come last
    assert [row["id"] for row in report["rows_to_check"]] == [row["id"] for row in listed if row["check"]][:20]
    assert next(row for row in listed if row["id"] == "train-62")["rejected_answer"] == "4"
