"""What a new user does first, with the package as it is installed from a wheel, outside any checkout."""

import csv
import json
import os
import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

import pytest

from gvm_stream.common.forks.client import wait_for_imports
from gvm_stream.common.forks.request import VARIABLE
from tests.support.stream_processes import ROOT, free_address

pytestmark = [pytest.mark.stream, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def command(tmp_path_factory):
    """`gvm-stream` of a new environment, which has only the wheel itself. The packages that it needs are those of this
    environment."""
    folder = tmp_path_factory.mktemp("installed")
    source, environment = folder / "source", folder / "environment"
    for name in ("gvm_stream", "examples", "ops"):
        shutil.copytree(ROOT / name, source / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md"):
        shutil.copy(ROOT / name, source)
    pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"]
    build = [*pip, "wheel", "--no-deps", "--no-build-isolation", "-w", folder, source]
    done = subprocess.run(build, capture_output=True, text=True, check=True)
    assert "BuildBackendWarning" not in done.stdout + done.stderr  # or a user's first sight is pages of them
    venv.create(environment, symlinks=True)
    python = environment / "bin" / "python"
    (wheel,) = folder.glob("*.whl")
    subprocess.run([*pip, "--python", python, "install", "--no-deps", "--no-index", "--no-compile", wheel], check=True)
    (packages,) = environment.glob("lib/python*/site-packages")
    (packages / "needed.pth").write_text(sysconfig.get_path("purelib"))
    return environment / "bin" / "gvm-stream"


@pytest.fixture
def environment(command, tmp_path):
    """Variables with which the runs share a fork server of the new environment."""
    variables = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"} | {
        "OMP_WAIT_POLICY": "PASSIVE"
    }
    code = (
        "from gvm_stream.forks.owner import fork_server\nwith fork_server() as s: print(s, flush=True); open(0).read()"
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([command.with_name("python"), "-c", code], cwd=tmp_path, env=variables, **pipes) as owner:
        wait_for_imports(server := owner.stdout.readline().strip())
        yield variables | {VARIABLE: server}


def test_the_example_and_the_users_own_data_run_after_an_installation(command, environment, tmp_path):
    def gvm_stream(*arguments):
        done = subprocess.run([command, *arguments], cwd=tmp_path, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def run(*arguments):
        # Several batches, since a single one can have only groups that agree, and so train on nothing.
        small = ["--run.steps=4", "--eval.prompts=4", "--eval.samples=1", "--metrics.port=0"]
        return gvm_stream("run", *arguments, *small, f"--stream.address={free_address()}")

    def report(name):
        return json.loads((tmp_path / "runs" / name / "report.json").read_text())

    assert gvm_stream("--version").startswith("gvm-stream ")

    run("--example", "arithmetic")
    assert report("arithmetic")["outcome"] == "finished"
    config = json.loads((tmp_path / "runs" / "arithmetic" / "config.json").read_text())
    assert Path(config["model"]["path"]).is_relative_to(command.parents[1])

    with (tmp_path / "sums.csv").open("w", newline="") as file:
        csv.writer(file).writerows(
            [("question", "answer"), *((f"{a}+{b}=", a + b) for a in range(9) for b in range(9))]
        )
    assert "run.toml is written" in gvm_stream("init", "--model", config["model"]["path"], "--data", "sums.csv")
    run("run.toml")
    assert report("sums")["outcome"] == "finished"
    assert report("sums")["rollouts_by_fate"]["trained"] > 0


def test_an_unknown_example_is_answered_with_those_there_are(command):
    done = subprocess.run([command, "run", "--example", "sorting"], capture_output=True, text=True)
    assert done.returncode == 2
    assert done.stderr.startswith("error: there is no example 'sorting'; there are arithmetic, ")


def test_an_installation_writes_dashboards_and_alerts_and_keeps_edited_settings(command, tmp_path):
    subprocess.run([command, "dashboards", "."], cwd=tmp_path, check=True)
    files = list(tmp_path.glob("*/*"))
    assert len(files) == 7
    assert all(path.read_bytes() == (ROOT / "ops" / path.relative_to(tmp_path)).read_bytes() for path in files)
    (settings := tmp_path / "prometheus" / "prometheus.yml").write_text("mine")
    subprocess.run([command, "dashboards", "."], cwd=tmp_path, check=True)
    assert settings.read_text() == "mine"
