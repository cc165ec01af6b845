"""`gvm_stream.train` in a real Jupyter kernel, and what becomes of its run."""

from __future__ import annotations

import inspect
import json
import re
import subprocess
import sys

import pytest
import torch
from jupyter_client.manager import start_new_kernel
from transformers import AutoModelForCausalLM, AutoTokenizer

import gvm_stream
from gvm_stream.commands.cli import main
from gvm_stream.common.user_code import import_path
from gvm_stream.errors import ConfigError, DataError
from tests.support import ROOT, forks
from tests.support.reward_keys import reward_keys
from tests.support.stream_processes import free_address

EXAMPLE = ROOT / "examples" / "arithmetic"
ROWS = [json.loads(line) for line in (EXAMPLE / "train.jsonl").read_text().splitlines()[:200]]
SETUP = f"""
import datasets, gvm_stream

data = datasets.Dataset.from_list({ROWS!r})
MARKER = "####"

def correct(response, answer):
    return float(response.rpartition(MARKER)[2].strip() == answer)

def go(**budget):
    return gvm_stream.train(
        {str(EXAMPLE / "model")!r}, data, reward={{correct: 1.0, (lambda response: -len(response)): 0.001}},
        recipe="grpo", output_dir="run", resume=True, prompts_per_step=4, max_tokens=80, lr=1e-4, **budget,
        config={{"eval": {{"temperature": 0, "max_tokens": 90}}, "metrics.port": 0, "model.dtype": "bfloat16",
            "stream.address": ADDRESS}},
    )
"""


@pytest.mark.stream
def test_a_notebook_trains_is_interrupted_and_continues_to_its_budget(tmp_path, capsys):
    manager, client = start_new_kernel(cwd=str(tmp_path), env=forks.environment())
    printed = []

    def execute(code, interrupt_at=None):
        def shown(message):
            printed.append(text := message["content"].get("text", ""))
            if interrupt_at and interrupt_at in text and sum(interrupt_at in one for one in printed) == 1:
                manager.interrupt_kernel()

        printed.clear()
        return client.execute_interactive(code, output_hook=shown, timeout=300)["content"]

    try:
        assert execute(f"ADDRESS = {free_address()!r}{SETUP}")["status"] == "ok"
        stopped = execute("go(max_seconds=250)", interrupt_at="a batch takes")
        assert stopped.get("ename") == "KeyboardInterrupt", (stopped, printed)
        assert "resume=True" in stopped["evalue"]
        first = json.loads((tmp_path / "run" / "report.json").read_text())
        assert first["outcome"] == "interrupted"
        assert (tmp_path / "run" / "checkpoints" / f"step-{first['steps']:06d}").is_dir()
        tokens = first["tokens"]["generated"] - first["tokens"]["evaluation"] + 2000
        done = execute(f"result = go(max_generated_tokens={tokens})")
        assert done["status"] == "ok", (done, printed)
        assert f"run.max_generated_tokens = {tokens} is reached" in "".join(printed)
        assert execute(f"assert go(max_generated_tokens={tokens}) == result")["status"] == "ok"
        assert "already done" in "".join(printed)
        assert execute("datasets.Dataset.from_list([{'later': 1}])")["status"] == "ok"
        execute("print(result.model_path, result.accuracy_after)")
        path, accuracy = "".join(printed).split()
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)
    report = json.loads((tmp_path / "run" / "report.json").read_text())
    assert first["steps"] < report["steps"] <= first["steps"] + 8
    assert report["history"]["steps"][-1]["parts"].keys() == {"correct", "reward"}
    assert 0 < report["heldout_before"] < 1

    assert main(["export", str(tmp_path / "run"), str(tmp_path / "served")]) == 0
    served, trained = (AutoModelForCausalLM.from_pretrained(one, dtype="auto") for one in (tmp_path / "served", path))
    assert served.dtype == AutoModelForCausalLM.from_pretrained(EXAMPLE / "model", dtype="auto").dtype
    for exported, master in zip(served.parameters(), trained.parameters(), strict=True):
        assert torch.equal(exported, exported.bfloat16().float())
        assert torch.allclose(exported, master, rtol=2**-7, atol=0)  # one of its two neighbours in bfloat16
    assert AutoTokenizer.from_pretrained(tmp_path / "served").chat_template
    capsys.readouterr()
    assert main(["eval", str(tmp_path / "run"), "--json"]) == 0
    again = json.loads(capsys.readouterr().out)
    assert (again["model"], again["samples"]) == (path, again["prompts"])
    assert again["accuracy"] == pytest.approx(float(accuracy), abs=2.01 / again["prompts"])  # greedy, up to rounding


def test_the_help_describes_every_argument_and_every_field_of_the_result():
    for public in (gvm_stream.train, gvm_stream.TrainResult):
        described = re.findall(r"^    \**([a-z_]+): ", inspect.getdoc(public), re.MULTILINE)
        assert described == list(inspect.signature(public).parameters)


def test_importing_the_allocator_loads_no_torch():
    code = "import sys, gvm_stream.allocator; sys.exit('torch' in sys.modules or 'gvm_stream.api' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"model": object()}, "model is of type object, expected its folder"),
        ({"data": ["2+2"]}, r"data\[0\] is of type str, expected a dict"),
        ({"data": iter(ROWS)}, "expected a Dataset, a list of dicts or a path"),
        ({"data": [{"prompt": object()}]}, r"data\[0\] must hold only texts.* its column 'prompt'"),
        ({"data": {"prompt": ["2+2"]}}, "expected a split named train"),
        ({"reward": "maths"}, "reward = 'maths': expected a function, or one of exact"),
        ({"device": "cpu"}, 'config={"producer.device": ...} or config={"learner.device": ...}'),
        ({"stepz": 5}, 'did you mean "run.steps"'),
        ({"max_ratio": 2}, 'did you mean "allocation.options.max_ratio"'),
        ({"learning_rate": -1}, "learner.lr = -1 in the call"),
        ({"lr": "1e-5"}, 'learner.lr = "1e-5" in the call: expected a number without quotes or "auto"'),
        ({"lr": float("inf")}, "^learner.lr = inf in the call"),
        ({"seed": 2**70}, "^run.seed in the call has a whole number"),
        ({"publish_every": 99}, "^the call: learner.publish_every = 99"),
        ({"function_kwargs": {"scale": None}}, "^verifier.function_kwargs = .* without None"),
        ({"data": "gone.csv"}, "^data = 'gone.csv': there is no such file"),
        ({"data": [{"x": "1", "y": "2", "z": "3"}]}, '^data: .* config={"data.prompt_column": "NAME"}'),
        ({"top_p": 1.5}, "sampling.top_p = 1.5"),
        ({"recipe": "grop"}, "grpo"),
        ({"reward": lambda response, nothing, answer: 1}, "the parameter 'nothing'"),
        (
            {"repetition_penalty": 5, "num_iterations": 2, "betta": 1, "loss_type": "sapo", "rollout_func": len},
            r'5 arguments .*did you mean "beta".*penalty = 5 .*num_iterations = 2 .*"?dr_grpo.*rollout_func = ',
        ),
    ],
)
def test_a_wrong_argument_is_named_before_anything_starts(tmp_path, arguments, words):
    with pytest.raises((ConfigError, DataError), match=words):
        gvm_stream.train(
            **{"model": EXAMPLE / "model", "data": ROWS, "output_dir": tmp_path / "runs" / "a", **arguments}
        )
    assert not list(tmp_path.iterdir())


def test_functions_and_verifiers_are_summed_under_names_of_their_own(tmp_path):
    path, bonus = tmp_path / "rewards.py", 3
    keys = reward_keys({"math": 1.0, (lambda response: bonus): 0.5, (lambda response: -bonus): 2.0}, path)
    assert keys == {"weights": {"math": 1.0}, "functions": {f"{path}:reward": 0.5, f"{path}:reward_2": 2.0}}
    assert [import_path(name)("") for name in keys["functions"]] == [3, -3]
    assert reward_keys("math", path) == {"kind": "math"}
