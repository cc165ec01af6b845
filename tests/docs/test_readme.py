"""The README's examples run. Only their sizes and ports are changed, and Python programs start as forks."""

from __future__ import annotations

import ast
import json
import re
import shlex
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import urlopen

import pandas as pd
import pytest

from gvm_stream.config.file import load_config
from tests.support import ROOT
from tests.support.forks import output
from tests.support.gate import Gate
from tests.support.ports import occupied, reserved_port
from tests.support.stream_processes import TIMEOUT_S, free_address, started

README = (ROOT / "README.md").read_text()
SMALL = {"run.steps": 2, "allocation.prompts_per_step": 4, "eval.prompts": 8, "metrics.port": 0}


def blocks(heading: str, page: str = "README.md") -> list[str]:
    section = (ROOT / page).read_text().split(f"# {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"^```\w+\n(.*?)^```$", section, re.DOTALL | re.MULTILINE)


def commands(block: str) -> list[list[str]]:
    return [shlex.split(line, comments=True) for line in block.replace("\\\n", "").splitlines()]


def small_run(changed: dict[str, object]) -> list[str]:
    return [f"--{key}={value}" for key, value in (SMALL | {"stream.address": free_address()} | changed).items()]


def wait_for_series(server: str, query: str) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        with suppress(OSError), urlopen(f"http://{server}/api/v1/query?{urlencode({'query': query})}") as answer:
            if json.load(answer)["data"]["result"]:
                return
        time.sleep(0.2)
    pytest.fail(f"no series for {query}")


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    shutil.copytree(ROOT / "ops", tmp_path / "ops")
    return tmp_path


def test_no_block_and_no_command_in_the_text_lacks_a_test() -> None:
    tested = {"gvm-stream": 2, "Train from Python": 1, "Run the stream from a shell": 1}
    tested |= {"Watch a run": 1, "Use the allocator in your own loop": 1}
    assert {heading: len(blocks(heading)) for heading in tested} == tested
    assert README.count("```") == 2 * sum(tested.values())
    assert set(re.findall(r"`gvm-stream (\w+)", README)) <= {"doctor", "run", "top"}  # the last: commands/test_top.py


def test_the_line_for_trl_is_that_of_the_example_which_is_trained() -> None:
    ((extra, name, module),) = re.findall(r"extra\s`(\w+)`,\sand\simport\s`(\w+)`\sfrom\s`([\w.]+)`", README)
    example = (ROOT / "examples/trl_grpo.py").read_text()
    assert f"pip install -e '.[{extra}]'" in example
    assert f"from {module} import {name} " in example
    assert (f"= {name}(" in example, "allocation=" in example) == (True, False)


def test_the_first_commands_are_make_run_and_make_test() -> None:
    assert commands(blocks("gvm-stream")[0]) == [["make", "run"], ["make", "test"]]


def gsm8k_with_arithmetic(checkout: Path) -> None:
    """Put the example's model and questions where the names of the hub lead, in the layout of GSM8K."""
    (checkout / "Qwen").mkdir()
    (checkout / "Qwen/Qwen2.5-0.5B-Instruct").symlink_to(ROOT / "examples/arithmetic/model")
    (folder := checkout / "openai/gsm8k").mkdir(parents=True)
    rows = pd.read_json(ROOT / "examples/arithmetic/train_more.jsonl", lines=True, dtype=False)
    rows = pd.DataFrame({"question": rows.prompt, "answer": rows.prompt + "\n#### " + rows.answer})
    rows[:200].to_parquet(folder / "train.parquet")
    rows[200:240].to_parquet(folder / "test.parquet")
    files = [{"split": split, "path": f"{split}.parquet"} for split in ("train", "test")]
    configs = [{"config_name": name, "data_files": files} for name in ("main", "socratic")]
    (folder / "README.md").write_text(f"---\nconfigs: {json.dumps(configs)}\n---\n")


def test_the_installation_for_a_gpu_is_that_of_the_manual() -> None:
    (install,) = (line for line in blocks("gvm-stream")[1].splitlines(keepends=True) if line.startswith("pip "))
    assert install == blocks("Install", "docs/start.md")[1]


@pytest.mark.stream
def test_the_lines_for_gsm8k_train_and_the_short_run_measures_the_share_of_equal_groups(checkout: Path) -> None:
    gsm8k_with_arithmetic(checkout)
    _, _, init, run = (words for _, *words in commands(blocks("gvm-stream")[1]))  # after the installation
    (doctor,) = re.findall(r"`gvm-stream (doctor .*?)`", README)
    probe = blocks("Does it help in your run?", "docs/allocation.md")[0]
    with started(init, checkout / "init.txt", cwd=checkout) as process:
        assert process.wait(TIMEOUT_S) == 0
    ((_, *probing),) = commands(probe)
    for arguments in (doctor.split(), run, probing):
        small = small_run({"run.steps": 3, "sampling.max_tokens": 64})
        with started([*arguments, *small], checkout / "run.txt", cwd=checkout) as process:
            assert process.wait(TIMEOUT_S) == 0, (checkout / "run.txt").read_text()
    trained, probed = (json.loads((checkout / f"runs/{name}/report.json").read_text()) for name in ("gsm8k", "probe"))
    assert (trained["config"]["verifier"]["kind"], trained["allocation"]["policy"]) == ("gsm8k", "adaptive")
    assert any(0 < step["stats"]["reward_mean"] < 1 for step in trained["history"]["steps"])
    assert probed["config"]["allocation"]["rollouts_per_prompt"] == 8
    assert re.search(rf"no signal +in {probed['zero_signal_share']:.0%} of", (checkout / "run.txt").read_text())


@pytest.mark.stream
def test_training_from_python(checkout: Path) -> None:
    (block,) = blocks("Train from Python")
    config = SMALL | {"stream.address": free_address(), "eval.prompts": 32}
    script, calls = re.subn(r"(gvm_stream\.train\(.*)\)", rf"\1, config={config})", block)
    assert calls == 1
    (checkout / "example.py").write_text(script)
    (before,) = re.findall(r"held-out accuracy: (\S+) -> ", output("example.py", cwd=checkout))
    assert 0 < float(before) < 1  # the reward function tells right from wrong
    assert (checkout / "runs/my-model/model.safetensors").exists()


@pytest.mark.stream
def test_the_stream_from_a_shell(checkout: Path) -> None:
    (block,) = blocks("Run the stream from a shell")
    small, processes = small_run({}), []
    rows = ["--number=1024"]  # so short a run may have sampled none of the first rows
    with ExitStack() as stack:
        for program, verb, *words in commands(block):
            assert program == "gvm-stream"
            arguments = [verb, *(word for word in words if word != "&"), *(small if verb != "prompts" else rows)]
            processes.append(stack.enter_context(started(arguments, checkout / f"{verb}.txt", cwd=checkout)))
            assert words[-1] == "&" or processes[-1].wait(TIMEOUT_S) == 0
        assert [process.wait(TIMEOUT_S) for process in processes] == [0] * 4
    assert re.search(r"stopped after \d+ rollouts: needed size reached", (checkout / "prompts.txt").read_text())


@pytest.mark.stream
@pytest.mark.skipif(not shutil.which("prometheus"), reason="prometheus is not installed")
def test_watching_a_run(checkout: Path) -> None:
    (block,) = blocks("Watch a run")
    with occupied(3) as port:  # free after the block, and outside the range from which the kernel chooses
        server = f"127.0.0.1:{reserved_port()}"
    prometheus, run, plot, stop = commands(block.replace("127.0.0.1:9490", server))
    assert (prometheus.pop(), run.pop(0), plot.pop(0), stop) == ("&", "gvm-stream", "python", ["kill", "$!"])
    settings, shift = checkout / "ops/prometheus/local.yml", port - load_config(ROOT / run[1]).metrics.port
    text = re.sub(r"(?<=:)\d+", lambda found: str(int(found[0]) + shift), settings.read_text())
    settings.write_text(re.sub(r"scrape_interval: \w+", "scrape_interval: 500ms", text))
    run += small_run({"metrics.port": port, "run.steps": 4, "allocation.max_lag": 0})
    with ExitStack() as stack:
        stack.callback(stack.enter_context(subprocess.Popen(prometheus, cwd=checkout)).terminate)
        with Gate(checkout) as gate:
            process = stack.enter_context(started(run, checkout / "run.txt", cwd=checkout))
            gate.hold(1)
            wait_for_series(server, "sum(max_over_time(up[1h])) == 3")
            gate.hold(2)
            wait_for_series(server, "count_over_time((gvm_batches_settled >= 2)[1h:1s]) >= 2")
        assert process.wait(TIMEOUT_S) == 0
        assert output(*plot, cwd=checkout) == "wrote runs/dashboard.png\n"  # and no panel is without data
    assert (checkout / "runs/dashboard.png").read_bytes().startswith(b"\x89PNG")


def test_the_allocator_in_an_asyncio_loop() -> None:
    (block,) = blocks("Use the allocator in your own loop")
    script = f"import random, sys\nrandom.seed(0)\n{block}\nassert 'torch' not in sys.modules"
    spent, stops = map(
        ast.literal_eval, subprocess.check_output([sys.executable, "-c", script], text=True).splitlines()
    )
    assert spent["medium"] > spent["easy"] + spent["hard"] > spent["medium"] / 10
    assert stops["variance_target"] > 0.9 * sum(stops.values())
