"""A run has the script's gvm_stream and its settings of libraries, or says what is different."""

import subprocess
import sys

import pytest

from tests.support import ROOT, forks
from tests.support.stream_processes import free_address

SCRIPT = """
import decimal, json, mimetypes, os, random, string, sys
import gvm_stream

model, address, older = sys.argv[1:]
sys.path.insert(0, older)  # as a reward does that an older checkout has stored
decimal.getcontext().rounding = decimal.ROUND_HALF_UP
mimetypes.add_type("text/own", ".own")
string.capwords = lambda text: text
SEEN = []

def noisy(response):
    SEEN.append(string.capwords(response))
    return random.random() + len(SEEN)

async def rounds(response):
    return float(decimal.Decimal("2.5").quantize(1))

def registered(response):
    return float(mimetypes.guess_type("a.own")[0] == "text/own")

def train(**keys):
    config = {"stream.address": address, "metrics.port": 0, "verifier.overlong.mode": "score"}
    rows = [{"prompt": f"{n}+1="} for n in range(12)]
    return gvm_stream.train(model, rows[2:], [noisy, rounds, registered], eval_data=rows[:2], config=config,
                            output_dir="out", max_tokens=4, prompts_per_step=2, **keys)

shared = os.environ.pop("GVM_STREAM_FORK_SERVER")
result = train(steps=1)
os.environ["GVM_STREAM_FORK_SERVER"] = shared  # the later calls need no new imports
assert result.report["history"]["steps"][0]["parts"]["rounds"] == 3 and not SEEN
origins = json.loads((result.run_dir / "origins.json").read_text())
found = [origins[key][0] for key in ("run.steps", "learner.lr", "learner.loss")]
assert found == ["call", "automatic set-up", "recipe"]
(result.run_dir / "report.json").unlink()  # as after a kill
assert train(steps=1).run_dir.name == "out-2"
assert train(steps=2, resume="out/checkpoints").run_dir.name == "out"
"""


@pytest.mark.stream
def test_a_script_is_told_what_does_not_reach_its_rewards_and_which_run_it_passes_over(tmp_path):
    for folder in ("gvm_stream", "project"):
        (tmp_path / folder).mkdir()
    (tmp_path / "gvm_stream" / "__init__.py").write_text("raise SystemExit('this is another checkout')")
    (tmp_path / "project" / "script.py").write_text(SCRIPT)
    command = [
        sys.executable,
        "project/script.py",
        ROOT / "examples" / "arithmetic" / "model",
        free_address(),
        tmp_path,
    ]
    done = subprocess.run(command, cwd=tmp_path, env=forks.environment(), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "the script has replaced string.capwords" in done.stderr
    assert "the reward registered gives other values in the run than in your script: 0 instead of 1" in done.stdout
    assert done.stdout.count(f"has an unfinished one, at batch 1; resume that with resume='{tmp_path}/out/check") == 1
