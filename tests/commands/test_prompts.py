"""The order of `gvm-stream prompts`."""

import json

from gvm_stream.cli import main
from gvm_stream.commands.prompt_rows import PromptRow


def test_prompts_that_were_never_accepted_come_first_and_unsampled_ones_last(monkeypatch, capsys):
    blank = dict.fromkeys(PromptRow.__struct_fields__, 0) | {"state": "active"}
    expected = [
        {"id": "wrong gold", "failures": 4, "rejected_count": 4, "pass_rate": 0.5},
        {"id": "unscored", "state": "quarantined", "pass_rate": 0.3},
        {"id": "no answer", "failures": 4, "pass_rate": 0.4},
        {"id": "hard", "successes": 1, "failures": 9, "rejected_count": 9, "pass_rate": 0.2},
        {"id": "easy", "successes": 4, "pass_rate": 0.9},
        {"id": "unsampled", "pass_rate": 0.1},
    ]
    rows = [PromptRow(**blank | row) for row in expected]
    monkeypatch.setattr("gvm_stream.commands.prompt_rows.read_prompt_rows", lambda _: rows[::-1])
    assert main(["prompts", "run", "--json"]) == 0
    assert [json.loads(line)["id"] for line in capsys.readouterr().out.splitlines()] == [row.id for row in rows]
