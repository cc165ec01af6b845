"""Whole runs whose agent, rewards and judge have a made-up secret, which is searched for in all that they write."""

import json
import os
import shutil

import pytest

import gvm_stream
from gvm_stream.commands.cli import main
from gvm_stream.common.private_folders import TEMPORARY_ROOT
from gvm_stream.errors import ConfigError
from gvm_stream.verify.reward_function import forget_functions
from tests.support import ROOT, forks
from tests.support.made_up_secret import ROTATED, SECRET, files_with_secret, server
from tests.support.stream_processes import free_address

pytestmark = pytest.mark.stream
MODEL = ROOT / "examples" / "arithmetic" / "model"
ROWS = [{"prompt": f"{a}+{b}*{a}-{b}=", "answer": "1"} for a in range(11, 21) for b in range(11, 21)]
REWARD = """
def reward(response, password):
    print("asking with", HEADERS, password)
    assert HEADERS["Authorization"] == f"Bearer {password}" == "Bearer " + __import__("os").environ["MY_KEY"]
    if hash(response) % 32 == 0:
        raise RuntimeError("x" * 180 + password)
    return {"score": len(response) % 2, "reason": f"asked with {HEADERS}"}

async def agent(row, client, headers=HEADERS):
    print("acting with", headers)
    if row["prompt"].startswith("11+1"):
        raise RuntimeError(f"the shop refuses {headers}")
    await client.chat.completions.create(model="any", messages=[{"role": "user", "content": row["prompt"]}])
"""


def echo(asked):
    """Score as a service or as a judge, and quote the token in reasons and errors."""
    words, score = f"got {asked.headers['Authorization']} at {asked.path}", len(asked.body) % 2
    if hash(asked.body) % 32 == 0:
        return 400, {}, [words.encode()]
    judged = {"choices": [{"message": {"content": json.dumps({"reason": words, "score": score})}}]}
    return 200, {}, [json.dumps(judged if "chat" in asked.path else {"reward": score, "reason": words}).encode()]


def train(folder, reward, keys, **arguments):
    keys = {"metrics.port": 0, "stream.address": free_address(), **keys}
    return gvm_stream.train(
        MODEL, ROWS, reward, output_dir=folder / "run", max_tokens=60, prompts_per_step=4, config=keys, **arguments
    )


@pytest.mark.essential
@forks.quick_start()
def test_a_run_and_its_resume_with_a_new_key_write_no_secret(tmp_path, capsys):
    def call(key, **arguments):
        os.environ["MY_KEY"] = key  # `quick_start` restores the variables
        exec(REWARD, script := {"HEADERS": {"Authorization": f"Bearer {key}"}, "__name__": "__main__"})
        keys = {"verifier.http.url": seen.url, "verifier.http.api_key_env": "MY_KEY", "verifier.success": "http"}
        keys |= {"verifier.function_kwargs": {"password": key}, "metrics.trackers": ["tensorboard"]}
        judge = {"url": seen.url, "model": "mock", "rubric": "Right.", "api_key_env": "MY_KEY"}
        keys |= {"eval.prompts": 8, "eval.samples": 1}
        rewards = [script["reward"], "http", "judge"]
        return train(tmp_path, rewards, keys, agent=script["agent"], judge=judge, recipe="grpo", **arguments)

    with server(echo) as seen:
        call(SECRET, steps=1)
        result = call(ROTATED, steps=2, resume=True)
    said = "".join(capsys.readouterr())
    assert (result.report["steps"], "changed: the reward" in said, "made-up" in said) == (2, False, False)
    assert {headers["Authorization"] for headers in seen.headers} == {f"Bearer {SECRET}", f"Bearer {ROTATED}"}
    assert (set(seen.paths), files_with_secret(tmp_path)) == ({"/", "/chat/completions"}, [])
    logs = "".join(file.read_text() for file in (result.run_dir / "logs").iterdir())
    assert all(f"{doing} with {{'Authorization': 'Bearer ***'}}" in logs for doing in ("asking", "acting"))
    assert "Bearer ***" in (result.run_dir / "report.html").read_text()
    del os.environ["MY_KEY"]
    assert main(["run", f"--resume={result.run_dir}", "--run.steps=3"]) == 2
    assert "MY_KEY" in capsys.readouterr().err


def test_a_call_with_a_token_in_its_url_leaves_nothing(tmp_path):
    with pytest.raises(ConfigError, match=r"verifier.http.url .* holds a key, token or password"):
        train(tmp_path, "http", {"verifier.http.url": f"http://127.0.0.1:1/score?token={SECRET}"})
    assert list(tmp_path.iterdir()) == []


OF_SCRIPT = """
def reward(response):
    print("asking with", HELD)
    if hash(response) % 32 == 0:
        raise RuntimeError(f"the service refuses {HELD}")
    return {"score": len(response) % 2, "reason": f"asked with {HELD}"}
"""


@pytest.mark.essential
@forks.quick_start()
def test_a_run_can_be_shared_and_its_user_can_still_resume_and_evaluate_it(tmp_path, capsys):
    (tmp_path / "no home").touch()
    os.environ["XDG_STATE_HOME"] = str(tmp_path / "no home")  # `quick_start` restores the variables
    os.environ[TEMPORARY_ROOT] = str(tmp_path)
    exec(OF_SCRIPT, script := {"HELD": [SECRET], "__name__": "__main__"})
    keys = {"eval.prompts": 8, "eval.samples": 1}
    run = train(tmp_path, script["reward"], keys, recipe="grpo", steps=1).run_dir.rename(tmp_path / "moved")
    resume = ["run", f"--resume={run}", f"--stream.address={free_address()}"]
    assert (main([*resume, "--run.steps=2"]), main(["eval", str(run)])) == (0, 0)
    assert "the reward has changed" not in "".join(capsys.readouterr())
    assert files_with_secret(run) == []
    assert "asked with [&#39;***&#39;]" in (run / "report.html").read_text()

    shutil.rmtree(tmp_path / f"gvm-stream-functions-{os.geteuid()}")
    forget_functions()  # another user has another process
    for command in ([*resume, "--run.steps=3"], ["eval", str(run)]):
        assert main(command) == 2
        assert "the run lacks the functions of" in capsys.readouterr().err
    for command in (["report"], ["rollouts"], ["compare", str(run)], ["export", str(tmp_path / "model")]):
        assert main([command[0], str(run), *command[1:]]) == 0, capsys.readouterr().err
