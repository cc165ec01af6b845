"""`train(..., agent=fn)`."""

from __future__ import annotations

import json

import pytest

import gvm_stream
from gvm_stream.commands.cli import main
from gvm_stream.errors import ConfigError
from tests.support import forks
from tests.support.stream_processes import free_address
from tests.support.tool_model import save_tool_model

ROWS = [{"prompt": f"{n}?", "answer": "!", "stock": 7} for n in range(60)]


@pytest.mark.essential
@pytest.mark.stream
@forks.quick_start()
def test_an_agent_of_the_script_learns_although_some_of_its_rollouts_raise(tmp_path, capsys):
    calls = []

    async def agent(row, client):
        calls.append(row)
        if len(calls) % 20 == 0:
            raise LookupError("the shop is closed")
        chat, tools = [{"role": "user", "content": row["prompt"]}], [{"type": "function", "function": {"name": "act"}}]
        while True:
            reply = (await client.chat.completions.create(model="any", messages=chat, tools=tools)).choices[0].message
            if not reply.tool_calls:
                return {"reward": 0.125, "response": reply.content}
            chat += [reply, {"role": "tool", "tool_call_id": reply.tool_calls[0].id, "content": str(row["stock"])}]

    def size(completions):
        return [len(completions)] * len(completions)

    model, run = save_tool_model(tmp_path / "model"), tmp_path / "run"
    keys = {"metrics.port": 0, "stream.address": free_address(), "eval.samples": 4, "optimizer": "torch.optim:SGD"}
    given = {"recipe": "grpo", "lr": 0.02, "prompts_per_step": 4, "steps": 6, "config": keys, "output_dir": run}
    result = gvm_stream.train(model, ROWS[:40], ["exact", "agent", size], agent=agent, eval_data=ROWS[40:], **given)
    assert result.accuracy_before < 0.7 < 0.8 < result.accuracy_after
    assert 6 < min(step["parts"]["size"] for step in result.report["history"]["steps"]) < 8
    assert capsys.readouterr().out.count('raise LookupError("the shop is closed")') == 1
    assert main(["eval", str(run), "--json", "--eval.temperature=0", "--eval.samples=1"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert (found["parts"]["exact"], found["parts"]["agent"], found["unscorable"]) == (1, 0.125, 2)


async def lonely(row):
    pass


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"agent": 3}, "agent = 3 is of type int"),
        ({"agent": len}, "agent = len is no async function"),
        ({"agent": lonely}, "cannot be called .*too many"),
        ({"agent": "nowhere.py:fn"}, "cannot be imported"),
        ({"agent": lonely, "format": "raw"}, "is incompatible with environment.agent"),
        ({"reward": "agent"}, "expected environment.agent"),
    ],
)
def test_what_cannot_be_an_agent_is_refused_and_leaves_no_file(tmp_path, given, words):
    with pytest.raises(ConfigError, match=words):
        gvm_stream.train(save_tool_model(tmp_path / "model"), ROWS, output_dir=tmp_path / "run", **given)
    assert not (tmp_path / "run").exists()
