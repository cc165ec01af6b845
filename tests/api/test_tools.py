"""`train(..., tools=[f])`."""

from __future__ import annotations

import json
from typing import Literal

import pytest

import gvm_stream
from gvm_stream.commands.cli import main
from gvm_stream.errors import ConfigError
from tests.support import forks
from tests.support.stream_processes import free_address
from tests.support.tool_model import save_seeing_tool_model, save_tool_model
from tests.support.vision import picture

ROWS = [{"prompt": [{"role": "user", "content": f"{n}?"}], "answer": "!"} for n in range(80)]


@pytest.mark.stream
@forks.quick_start()
def test_a_model_learns_to_call_a_function_of_the_script(tmp_path, capsys):
    def act(way: Literal["well", "badly"]) -> int:
        """Act.

        Args:
            way: How.
        """
        return 7

    def called(completions, **kwargs):
        return [float({"role": "tool", "name": "act", "content": "7"} in chat) for chat in completions]

    def size(completions):
        return [len(completions)] * len(completions)

    def train(tools, steps):
        keys = {"metrics.port": 0, "stream.address": free_address(), "eval.samples": 4, "optimizer": "torch.optim:SGD"}
        given = {"recipe": "grpo", "lr": 0.02, "prompts_per_step": 4, "steps": steps, "tools": tools, "config": keys}
        return gvm_stream.train(
            model, ROWS[:40], ["exact", called, size], eval_data=ROWS[40:], output_dir=run, resume=True, **given
        )

    model, run = save_tool_model(tmp_path / "model"), tmp_path / "run"
    result = train([act], 6)
    assert result.accuracy_before < 0.7 < 0.8 < result.accuracy_after
    assert {step["parts"]["size"] for step in result.report["history"]["steps"]} == {8}
    capsys.readouterr()
    assert main(["eval", str(run), "--json", "--eval.temperature=0", "--eval.samples=1"]) == 0
    assert json.loads(capsys.readouterr().out)["parts"] == {"exact": 1, "called": 1, "size": 2}

    assert train([act], 6) == result
    with pytest.raises(ConfigError, match=r"another environment\.tools"):
        train(None, 8)
    act.__doc__ = act.__doc__.replace("How", "Why")
    with pytest.raises(ConfigError, match="other parameters or docstrings"):
        train([act], 8)


@pytest.mark.parametrize(
    ("tools", "words"), [(len, "expected a list"), ([lambda: 1], "with names"), ([len], "expected type hints")]
)
def test_what_is_no_list_of_tools_is_refused_and_leaves_no_file(tmp_path, tools, words):
    with pytest.raises(ConfigError, match=words):
        gvm_stream.train(save_tool_model(tmp_path / "model"), ROWS, "exact", tools=tools, output_dir=tmp_path / "run")
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
def test_a_model_that_sees_learns_to_call_a_tool(tmp_path):
    def act(way: str) -> int:
        """Act.

        Args:
            way: How.
        """
        return 7

    rows = [row | {"image": picture(number)} for number, row in enumerate(ROWS)]
    keys = {"metrics.port": 0, "stream.address": free_address(), "eval.samples": 4, "optimizer": "torch.optim:SGD"}
    given = {"recipe": "grpo", "lr": 0.02, "prompts_per_step": 4, "steps": 6, "tools": [act], "config": keys}
    model = save_seeing_tool_model(tmp_path / "model")
    result = gvm_stream.train(model, rows[:40], "exact", eval_data=rows[40:], output_dir=tmp_path / "run", **given)
    assert result.accuracy_before < 0.7 < 0.8 < result.accuracy_after
    assert json.loads((result.run_dir / "config.json").read_text())["data"]["images"]
