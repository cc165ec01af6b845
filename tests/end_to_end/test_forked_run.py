"""A run whose processes come from the fork server."""

import json
import os
import subprocess
import sys

import psutil
import pytest

from gvm_stream.common.forks.request import VARIABLE
from gvm_stream.tasks.environments.start import WORKER
from tests.support import ROOT
from tests.support.gate import VARIABLE as GATE
from tests.support.gate import Gate
from tests.support.stream_processes import TIMEOUT_S, descendants, free_address, gone_within, kill

EXAMPLE = ROOT / "examples" / "arithmetic"
AGENT = """
async def agent(row, client):
    from tests.support.gate import pass_gate
    pass_gate(0)
    reply = await client.chat.completions.create(model="any", messages=[{"role": "user", "content": row["prompt"]}])
    return sum(reply.choices[0].message.content.encode()) % 2
"""


@pytest.mark.stream
@pytest.mark.skipif("GVM_STREAM_DEPRECATIONS" in os.environ, reason="with its sitecustomize.py nothing is forked")
def test_train_forks_its_processes_and_outlives_their_server(tmp_path):
    rows = [json.loads(line) for line in (EXAMPLE / "train.jsonl").read_text().splitlines()[:100]]
    keys = {"stream.address": free_address(), "metrics.port": 0, "eval.prompts": 2, "run.steps": 2}
    script = (
        f"import gvm_stream\n{AGENT}gvm_stream.train({str(EXAMPLE / 'model')!r}, {rows}, agent=agent, recipe='grpo', "
        f"output_dir='run', prompts_per_step=2, max_tokens=80, config={keys})"
    )
    environment = {name: value for name, value in os.environ.items() if name != VARIABLE}
    environment |= {GATE: str(tmp_path), "PYTHONPATH": str(ROOT)}
    with (
        Gate(tmp_path) as gate,
        subprocess.Popen([sys.executable, "-c", script], cwd=tmp_path, env=environment) as caller,
    ):
        try:
            gate.hold(0)
            everyone, children = descendants(caller.pid), psutil.Process(caller.pid).children()
            (server,) = (child for child in children if "gvm_stream.common.forks.server" in child.cmdline())
            assert {"learner", "producer", WORKER} <= {word for fork in server.children() for word in fork.cmdline()}
            server.kill()
            gate.open()
            assert caller.wait(TIMEOUT_S) == 0
            assert gone_within(everyone, TIMEOUT_S) == []
        finally:
            for pid in descendants(caller.pid):
                kill(pid)
            caller.kill()
    report = json.loads((tmp_path / "run" / "report.json").read_text())
    assert [row["step"] for row in report["history"]["steps"]] == list(range(2))
    assert "not forked: the fork server" in (tmp_path / "run" / "logs" / "learner.log").read_text()
