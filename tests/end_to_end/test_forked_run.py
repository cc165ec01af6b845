"""A run whose processes come from the fork server."""

import json
import os
import subprocess
import sys

import psutil
import pytest

from gvm_stream.forks.request import VARIABLE
from tests.support import ROOT
from tests.support.stream_processes import TIMEOUT_S, descendants, free_address, gone_within, kill, wait_for_status

EXAMPLE = ROOT / "examples" / "arithmetic"


@pytest.mark.stream
@pytest.mark.skipif("GVM_STREAM_DEPRECATIONS" in os.environ, reason="with its sitecustomize.py nothing is forked")
def test_train_forks_its_processes_and_outlives_their_server(tmp_path):
    rows = [json.loads(line) for line in (EXAMPLE / "train.jsonl").read_text().splitlines()[:100]]
    keys = {"stream.address": (address := free_address()), "metrics.port": 0, "eval.prompts": 2, "run.steps": 8}
    script = (
        f"import gvm_stream; gvm_stream.train({str(EXAMPLE / 'model')!r}, {rows}, 'gsm8k', recipe='grpo', "
        f"output_dir='run', prompts_per_step=4, max_tokens=80, config={keys})"
    )
    environment = {name: value for name, value in os.environ.items() if name != VARIABLE}
    with subprocess.Popen([sys.executable, "-c", script], cwd=tmp_path, env=environment) as caller:
        try:
            wait_for_status([f"--stream.address={address}"], lambda status: status.step >= 1)
            everyone, children = descendants(caller.pid), psutil.Process(caller.pid).children()
            (server,) = (child for child in children if "gvm_stream.forks.server" in child.cmdline())
            assert {"learner", "producer"} <= {fork.cmdline()[3] for fork in server.children()}
            server.kill()
            assert caller.wait(TIMEOUT_S) == 0
            assert gone_within(everyone, 5) == []
        finally:
            for pid in descendants(caller.pid):
                kill(pid)
            caller.kill()
    report = json.loads((tmp_path / "run" / "report.json").read_text())
    assert [row["step"] for row in report["history"]["steps"]] == list(range(8))
