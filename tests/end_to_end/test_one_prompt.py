"""A run on one repeated prompt, with a stop string and without held-out prompts, and all that reads it."""

import json

import pytest

import gvm_stream
from gvm_stream.commands.cli import main
from tests.support import ROOT, forks
from tests.support.stream_processes import free_address

pytestmark = pytest.mark.stream

ROW = {"prompt": [{"role": "user", "content": "7+8*3-4+9="}]}


@forks.quick_start()
def trained(folder, steps):
    def digits(completions):
        return [sum(int(one) for one in chat[0]["content"] if one.isdigit()) / 100 for chat in completions]

    def goes_on(completions):
        return [-100.0 * bool(chat[0]["content"].partition("+9")[2]) for chat in completions]

    args = {"max_steps": steps, "temperature": 1.5, "generation_kwargs": {"stop_strings": ["+9"]}}
    config = {"metrics.port": 0, "stream.address": free_address(), "sampling.max_tokens": 60}
    model, rewards = ROOT / "examples" / "arithmetic" / "model", [digits, goes_on]
    return gvm_stream.train(model, [ROW] * 20, rewards, args=args, config=config, output_dir=folder, resume=True)


def test_it_is_trained_resumed_and_read_back(tmp_path, capfd):
    run = trained(tmp_path / "run", 2).run_dir
    result = trained(run, 4)
    assert "nothing was evaluated" in capfd.readouterr().out
    history = result.report["history"]
    assert (len(history["steps"]), history["evaluations"], result.left_out) == (4, [], {})
    assert all(row["stats"]["reward_mean"] > 0 for row in history["steps"])
    assert (result.accuracy_after, result.reward_after, result.best_model_path) == (None, None, result.model_path)
    assert not [*run.glob("weights/evaluated-*")]
    assert "The run has no held-out prompts" in (run / "report.html").read_text()
    assert '["+9"]' in (result.save_model() / "README.md").read_text()
    for command, said in (
        (["compare", run], "it has no held-out prompts"),
        (["eval", run], "expected --data.heldout="),
        (["export", run, tmp_path / "best", "--best"], "has no evaluations"),
    ):
        assert main([*map(str, command)])
        assert said in capfd.readouterr().err
    (tmp_path / "one.jsonl").write_text(json.dumps(ROW))
    assert not main(["eval", str(run), f"--data.heldout={tmp_path}/one.jsonl", "--sampling.stop==", "--json"])
    found = json.loads(capfd.readouterr().out)
    assert (found["truncated"], found["mean_tokens"] < 8) == (0, True)
