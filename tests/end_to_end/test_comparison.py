"""`gvm-stream compare FILE` with real processes."""

import json

import pytest

from tests.support import ROOT
from tests.support.gate import Gate
from tests.support.stream_processes import TIMEOUT_S, kill_all, started, steady

pytestmark = [pytest.mark.stream, pytest.mark.timeout(3 * TIMEOUT_S)]

BUDGET = 4000


@pytest.mark.essential
def test_a_killed_comparison_continues_and_both_arms_use_up_one_budget(tmp_path):
    folder, output = tmp_path / "run", tmp_path / "out.txt"
    keys = steady(tmp_path, run__max_total_tokens=str(BUDGET), eval__every_steps="2", allocation__max_lag="0")
    command = ["compare", str(ROOT / "examples" / "arithmetic.toml"), "--seeds=1", *keys]
    with Gate(tmp_path) as gate, started(command, output) as process:
        gate.hold(2)
        kill_all(process.pid)
    with started(command, output) as process:
        assert process.wait(2 * TIMEOUT_S) == 0
    text = " ".join(output.read_text().split())
    assert f"resuming the run in {folder / 'control-0'}" in text
    assert "at equal tokens? Cannot be told." in text
    assert sorted(path.name for path in folder.iterdir()) == ["allocation-0", "comparison.html", "control-0"]

    with started([*command, "--json"], output) as process:
        assert process.wait(TIMEOUT_S) == 0
    assert output.read_text().count("already done") == 2
    found = json.loads(output.read_text().splitlines()[-1])
    assert found["greedy"]
    assert not any("checksum" in text for text in (*found["differing_keys"], *found["notes"]))
    assert found["counts_training"]
    assert BUDGET <= found["equal_tokens"] < 1.5 * BUDGET
